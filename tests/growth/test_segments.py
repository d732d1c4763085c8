"""The work for a partition does not depend on how many segments it has on its broker's disk."""

import asyncio

import pytest

from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.requests.status import replica_row
from raftlog.record.codec import encode_batch
from raftlog.storage import scrubber
from tests.growth.aging import AgingCluster, aging_cluster
from tests.growth.counting import Work, assert_all_flat, counted

SETTINGS = {
    "retention": {"retention_ms": "3650d", "retention_bytes": 1 << 50},
    "compaction": {"cleanup_policy": "compact", "min_compaction_lag_ms": "3650d"},
    "archive": {"retention_ms": "3650d", "local.retention.ms": -1},
    "queue": {"retention_ms": "3650d"},
}


async def create_topic(cluster: AgingCluster, kind: str) -> None:
    await cluster.log.create_topic("t", 1, config=SETTINGS[kind])
    if kind == "queue":
        await cluster.log.queue("t").put(b"task")


def add_segments(cluster: AgingCluster, count: int) -> None:
    """Add segments that each hold one record."""
    replica = cluster.replica("t")

    async def add() -> None:
        batch = encode_batch([b"value"], [b"key"], cluster.loop.wall_ms())
        for _ in range(count):
            replica.produce(batch, ignore_result)
            await asyncio.sleep(0.01)
            replica.end_segment()
            await asyncio.sleep(0.01)
        await cluster.broker.store.flush()

    cluster.run_in_broker(add())


def age(cluster: AgingCluster, count: int) -> None:
    """Add segments. An archive receives them all as one volume, because volumes have tests of their own."""
    store, replica = cluster.cluster.store, cluster.replica("t")
    store.is_away = True
    add_segments(cluster, count)
    store.is_away = False
    if cluster.broker.archive is not None:
        cluster.loop.run_until(lambda: replica.log.volumes.end_offset == replica.committed_offset, 600.0)


def count_one_more_segment(cluster: AgingCluster) -> Work:
    with counted() as work:
        add_segments(cluster, 1)
    return work


def count_removal_of_oldest_segment(cluster: AgingCluster) -> Work:
    replica = cluster.replica("t")
    with counted() as work:
        cluster.run_in_broker(replica.drop_prefix(replica.log.segments[0].last_index))
    return work


def measure(cluster: AgingCluster) -> dict[str, Work]:
    replica = cluster.replica("t")
    found = {"timers": cluster.count_idle()}
    replica_row(cluster.broker, replica)
    with counted() as found["status"]:
        replica_row(cluster.broker, replica)
    # A timer, such as that of the archive's next snapshot, may fire during one of these counts.
    counts = [count_one_more_segment(cluster) for _ in range(3)]
    found["one more segment"] = min(counts, key=lambda work: work.lines)
    counts = [count_removal_of_oldest_segment(cluster) for _ in range(3)]
    found["removing the oldest segment"] = min(counts, key=lambda work: work.lines)
    return found


@pytest.mark.quick_cases("retention-200")
@pytest.mark.parametrize(
    ("kind", "count"),
    [("retention", 200), ("compaction", 2000), ("queue", 2000), ("archive", 2000), ("retention", 20_000)],
)
def test_the_work_does_not_grow_with_the_number_of_segments(
    kind: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The first scrub would begin between the two measurements. Postpone it, because the next test covers it.
    monkeypatch.setattr(scrubber, "IDLE_S", 86_400.0)
    with aging_cluster(archive="sim://bucket/a" if kind == "archive" else None) as cluster:
        cluster.run(create_topic(cluster, kind))
        age(cluster, 20)
        young = measure(cluster)
        age(cluster, count - 20)
        aged = measure(cluster)
        segments = cluster.replica("t").log.segments
        assert len(segments) >= count
        assert sum(each.file is not None for each in segments) <= cluster.cluster.storage.open_files_max + 1
    assert_all_flat(young, aged)


@pytest.mark.slow
def test_a_scrub_of_more_segments_does_no_more_work_per_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """A scrub reads all segments, then all indexes and then all snapshots. Each phase is measured."""
    monkeypatch.setattr(scrubber, "IDLE_S", 100.0)  # Begin to scrub only after all segments have been added.

    def measure_scrub(count: int) -> dict[str, Work]:
        with aging_cluster() as cluster:
            cluster.run(create_topic(cluster, "retention"))
            age(cluster, count)
            replica_id, progress = cluster.replica("t").replica_id, cluster.broker.scrubber._progress

            def count_phase(kind: int) -> Work:
                cluster.loop.run_until(lambda: progress.checked[:2] == (replica_id, kind), 600.0)
                with counted() as work:
                    cluster.loop.run_for(10.0)
                assert progress.checked[:2] == (replica_id, kind), "the phase should outlast the count"
                return work

            return {
                "segments": count_phase(scrubber._SEGMENT),
                "indexes": count_phase(scrubber._INDEX),
                "snapshots": count_phase(scrubber._SNAPSHOT),
            }

    assert_all_flat(measure_scrub(400), measure_scrub(4000))
