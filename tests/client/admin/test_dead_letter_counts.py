"""A queue's description counts the same dead letters that ``log.dead_letters`` lists."""

import pytest
from waiting import until

import raftlog
from raftlog.broker.hosting import dead_letter_counts
from raftlog.client.admin.queues import _describe
from raftlog.net.rpc_queues import QueueRow
from raftlog.testing.local_cluster import LocalCluster


def dead(log):
    return log.describe_queue("videos").dead


@pytest.mark.slow
def test_the_count_follows_failures_retries_removals_and_a_restart(tmp_path):
    with LocalCluster(data_dir=tmp_path) as cluster:
        log = cluster.log
        log.create_topic("videos", partitions=2)
        with log.queue("videos", retries=0) as queue:
            queue.put_many([b"x"] * 5)
            queue.put(b"later", delay=600)
            found = log.describe_queue("videos")
            assert (found.dead, found.waiting, found.delayed) == (0, 5, 1)
            for _ in range(5):
                queue.take()[0].fail("codec not found")
                queue.flush()
        with log.producer(transactional_id="x") as producer, producer.transaction() as txn:
            txn.send("videos.dead", b"aborted").result()
            txn.abort()
        until("the dead letter count is right", lambda: dead(log) == 5)
        assert "queue videos has 5 dead letters: `raftlog dead-letters list videos" in str(
            raftlog.health(log)
        )
        letters = [each.id for each in log.dead_letters("videos")]
        log.retry_dead_letters("videos", [letters[1]])
        assert dead(log) == 4
        log.remove_dead_letters("videos", [letters[3]])
        assert dead(log) == 3
    with LocalCluster(data_dir=tmp_path) as cluster:
        log = cluster.log
        until("the dead letter count is right", lambda: len(log.describe_queues()) == 2 and dead(log) == 3)
        log.remove_dead_letters("videos", "all")
        assert dead(log) == 0
        log.reset_queue("videos.dead", "earliest", "videos.revive")
        assert dead(log) == len(log.dead_letters("videos")) == 5
        log.delete_records("videos.dead", "latest")
        assert dead(log) == 0


@pytest.mark.slow
def test_count_includes_unread_dead_letters_but_not_those_revived_by_a_group(monkeypatch):
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("videos")
        log.create_topic("videos.dead", partitions=2)
        with log.queue("videos") as queue, log.producer() as producer:
            queue.put(b"x")
            for number in range(6):
                producer.send("videos.dead", b"x", partition=number % 2)
        with monkeypatch.context() as patched:
            patched.setattr(dead_letter_counts, "_READS_MAX", 0)
            assert dead(log) == 6
        with log.consumer("videos.dead", group="videos.revive") as consumer:
            for _ in consumer.records(until="end"):
                pass
            consumer.commit()
        assert dead(log) == 0


@pytest.mark.parametrize(
    ("partitions", "counts", "expected"),
    [(-1, {}, None), (0, {}, 0), (2, {0: 3}, None), (2, {0: 3, 1: 4}, 7)],
    ids=["not reported", "no topic", "a leader is silent", "all answer"],
)
def test_an_unknown_count_is_not_zero(partitions, counts, expected):
    row = QueueRow(b"t", 0, "workers", 0, 0, 0, 0, 0, 0, -1, {}, True, dead_partitions=partitions)
    assert _describe("videos", "workers", [row], counts).dead == expected
