"""The status timeout grows with the number of partitions, because describing thousands of them is slow."""

import pytest

from raftlog.client.admin import topics
from raftlog.client.admin.topics import Admin
from simulator.environment.sim_cluster import SimCluster


def test_status_timeout_grows_with_the_number_of_partitions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "STATUS_TIMEOUT_S", 0.0)
    monkeypatch.setattr(topics, "STATUS_TIMEOUT_PER_PARTITION_S", 0.1)
    cluster = SimCluster(1, 3)
    cluster.start()
    admin = Admin(cluster.client("admin"))
    cluster.run(admin.create_topic("many", 5, 3, None, False, 60.0), node="admin")
    described = cluster.run(admin.describe_topic("many"), node="admin")
    assert all(partition.leader is not None for partition in described.partitions)
    cluster.close()
