"""After a rolling restart that closes the Kafka port, the cluster reports no Kafka address."""

import pytest
from waiting import until, until_level

from raftlog.errors import ConfigError
from raftlog.testing import LocalCluster


@pytest.mark.slow
def test_a_closed_kafka_port_is_not_reported() -> None:
    with LocalCluster(3, kafka=True) as cluster:
        log = cluster.log
        cluster._config, cluster._kafka = None, False
        for broker_id in range(3):
            cluster.kill_broker(broker_id)
            cluster.restart_broker(broker_id)
            table = cluster._brokers[broker_id].leaders
            later = set(range(broker_id + 1, 3))
            until(
                "the broker learns of the open ports", lambda a=later, b=table: a <= b.kafka_addresses.keys()
            )
            until_level(log)
            assert {each.id for each in log.describe_cluster().brokers if each.kafka} == later
        with pytest.raises(ConfigError, match="without a port for Kafka clients"):
            _ = log.kafka_servers
