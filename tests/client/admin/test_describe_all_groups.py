"""Tests for describing all groups at once, based on the partitions' descriptions."""

import pytest

import raftlog
from raftlog import Log
from raftlog.client.admin.activity import activity_of
from raftlog.client.admin.descriptions import GroupDescription
from raftlog.client.admin.groups import GroupAdmin, Span
from raftlog.client.admin.health import look_at
from raftlog.testing import LocalCluster


@pytest.mark.slow
def test_describing_all_groups_matches_describing_each_one() -> None:
    with LocalCluster() as cluster:
        log = cluster.log
        for name in ("orders", "payments", "deleted"):
            log.create_topic(name)
        with log.producer(transactional_id="t") as producer:
            with producer.transaction():
                producer.send("payments", b"paid")
            with log.producer() as other:
                other.send("orders", b"value")
        log.commit_offsets(
            "reads-all", {("payments", 0): 1, ("orders", 0): 0}
        )  # This group has only a transaction marker left to read.
        log.commit_offsets("reads-deleted", {("deleted", 0): 0, ("orders", 0): 1})
        with log.consumer("orders", group="has-members") as consumer:
            consumer.poll(timeout=60)
            log.delete_topic("deleted")
            nothing_left: dict[Span, bool] = {}
            for _ in range(2):
                found = describe_all(log, nothing_left)
                assert found == [describe_one(log, name) for name in log.groups()]
                assert list(nothing_left.values()) == [True]
            assert [(group.name, group.lag, group.doubt) for group in found] == [
                ("has-members", 1, "not committed"),
                ("reads-all", 1, ""),
                ("reads-deleted", 0, ""),
            ]


def describe_one(log: Log, name: str) -> GroupDescription:
    client = log._connected()
    return client.io.call(GroupAdmin(client.cluster).describe_group(name))


def describe_all(log: Log, nothing_left: dict[Span, bool]) -> list[GroupDescription]:
    client = log._connected()
    topics = look_at(log, 10)[1]
    return list(client.io.call(GroupAdmin(client.cluster).describe_all(topics, nothing_left)))


def test_lag_counts_all_records_if_no_offset_is_committed() -> None:
    """Consumers do not commit by default, and the next consumer starts at the first record."""
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("orders", partitions=3)
        with log.producer() as producer:
            producer.send_batch("orders", [b"x"] * 10, partition=0)
            producer.send_batch("orders", [b"x"] * 10, partition=1)
        log.commit_offsets("partly", {("orders", 0): 4})
        log.commit_offsets("all", {("orders", 0): 10, ("orders", 1): 10})
        with log.consumer("orders", group="never") as consumer:
            assert consumer.poll(timeout=60)
            found = {group.name: group for group in describe_all(log, {})}
            assert found == {name: describe_one(log, name) for name in log.groups()}
            assert {name: (group.lag, group.doubt) for name, group in found.items()} == {
                "all": (0, ""),
                "never": (20, "not committed"),
                "partly": (16, "partly committed"),
            }
            (topic,) = activity_of(log, 10)
            assert topic.readers is not None
            assert [each.group for each in topic.readers] == ["never", "partly", "all"]
            health = str(raftlog.health(log, lag_max=19))
            assert "group never is 20 offsets behind (not committed): " in health
            assert "commit" in health
            assert raftlog.health(log, lag_max=20).state == "well"
        log.delete_records("orders", {("orders", 1): 5})
        assert [each.lag for each in log.describe_group("partly").offsets] == [6, 5, 0], (
            "without a committed offset, lag should count from the first retained record"
        )
        gone = log.describe_group("never")
        assert (gone.offsets, gone.doubt) == ([], "not committed")
