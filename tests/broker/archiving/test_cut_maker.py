"""A running cluster periodically writes a *cut*, a snapshot of the cluster, to the archive. These tests cover
when cuts are made, what they contain, and when they are removed.
"""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from raftlog import aio
from raftlog.archive import cut_retention
from raftlog.archive.cuts import read_cut
from raftlog.archive.ownership import find_cut, take
from raftlog.broker.archiving.cuts import cut_maker, cut_participant
from raftlog.broker.archiving.volumes import archiver
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.config import BrokerConfig
from raftlog.errors import ArchiveTaken, Busy, RaftlogError
from raftlog.net.rpc_archive import HoldRequest, MarkRequest, WriteTailRequest
from raftlog.state.metadata import METADATA_TOPIC_ID
from simulator.environment.sim_cluster import SimCluster
from tests.broker.archiving.archive_kit import FOLDER, Cutting, StillBucket, at_once, last_indexes
from tests.broker.host_kit import SEGMENT_BYTES, TOPIC, VALUE_BYTES


@pytest.mark.slow
def test_new_records_are_in_the_next_cut() -> None:
    host = Cutting(1)
    for _ in range(3):
        host.produce(5)
        host.wait_for_cut()
    spec = host.leader.log.spec
    _, entries = host.cluster.run(host.pieces().contents(spec.topic_id, 0))
    assert sum(b"14:x" in bytes(entry.frame) for entry in entries) == 1
    assert host.pieces().has(METADATA_TOPIC_ID, 0)
    host.close()


@pytest.mark.slow
def test_with_the_same_seed_cuts_have_the_same_names() -> None:
    """The names of archived log files (tails) appear in messages between brokers. If the seed did not
    determine those names, simulated runs would not be reproducible.
    """

    def written() -> tuple[list[str], int]:
        host = Cutting(3)
        host.produce(5)
        host.wait_for_cut()
        names, trace = sorted(host.cluster.store.objects), host.cluster.loop.trace
        host.close()
        return names, trace

    assert written() == written()


@pytest.mark.slow
def test_records_written_at_a_high_rate_are_uploaded_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before each cut (cluster snapshot), the leader uploads its records to their permanent files (volumes).
    Few records should therefore also be uploaded in the cut's own log files (tails).
    """
    monkeypatch.setattr(archiver, "SEGMENT_BYTES", 8 * SEGMENT_BYTES)
    host = Cutting(40, archive_interval_ms=10_000, topic={"segment_bytes": 64 * SEGMENT_BYTES})
    host.wait_for_cut()
    before = set(host.cluster.store.objects)
    for _ in range(60):
        host.produce(10)
        host.loop.run_for(1.0)
    sizes = {name: len(data) for name, (data, _) in host.cluster.store.objects.items() if name not in before}
    in_volumes = sum(size for name, size in sizes.items() if "/volumes/" in name)
    in_tails = sum(size for name, size in sizes.items() if "/tails/" in name)
    assert in_volumes > 500 * VALUE_BYTES
    assert in_tails < in_volumes / 2
    host.close()


@pytest.mark.slow
def test_an_idle_cluster_makes_one_cut_per_minute_and_writes_nothing_else() -> None:
    host = Cutting(2)
    host.produce(1)
    host.loop.run_for(60.0)
    before, tails = len(host.numbers), host.tails
    host.loop.run_for(600.0)
    assert 9 <= len(host.numbers) - before <= 11
    assert host.tails == tails
    host.close()


@pytest.mark.slow
def test_a_new_metadata_leader_continues_to_make_cuts() -> None:
    host = Cutting(3)
    host.produce(20)
    host.wait_for_cut()
    host.cluster.kill_broker(host.metadata_leader())
    host.wait(lambda: host.leader_id is not None)
    host.produce(5)
    before = host.tails
    host.wait_for_cut()
    sizes = [len(host.cluster.store.objects[f"{FOLDER}/{name}"][0]) for name in host.tails - before]
    assert sum(sizes) < 15 * 4000  # The first 20 records are not uploaded again.
    host.close()


@pytest.mark.slow
def test_a_partition_without_a_leader_is_left_out_after_a_minute() -> None:
    host = Cutting(4)
    host.cluster.run(host.create_alone(), node="admin")
    host.produce(1)
    host.wait_for_cut()
    victim = next(each for each in host.cluster.brokers if each != host.metadata_leader())
    host.cluster.cut_power(victim)
    began, number = host.loop.time(), host.numbers[-1]
    host.wait(lambda: host.numbers[-1] > number + 1, 200.0)
    assert host.loop.time() - began > cut_maker.OMIT_PARTITION_AFTER_S
    ((topic_id, partition),) = host.newest().left_out
    assert host.pieces().has(topic_id, partition)  # The cut still has the partition's earlier data.
    host.cluster.start_broker(victim)
    host.wait(lambda: not host.newest().left_out, 200.0)
    host.close()


@pytest.mark.slow
def test_a_reelected_leader_restarts_its_wait_for_a_leaderless_partition(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    host = Cutting(4)
    host.cluster.run(host.create_alone(), node="admin")
    host.produce(1)
    host.wait_for_cut()
    victim = next(each for each in host.cluster.brokers if each != host.metadata_leader())
    host.cluster.cut_power(victim)
    host.loop.run_for(20.0)
    # Simulate a period in which another broker leads the metadata group.
    with monkeypatch.context() as patch:
        patch.setattr(cut_maker.CutMaker, "_is_responsible_for_cuts", False)
        host.cluster.start_broker(victim)
        host.loop.run_for(100.0)
        host.cluster.cut_power(victim)
        began = host.loop.time()
    host.wait(lambda: host.newest().left_out, 200.0)
    assert host.loop.time() - began > cut_maker.OMIT_PARTITION_AFTER_S
    host.close()


@pytest.mark.slow
def test_cuts_stop_during_an_object_store_outage_and_resume_afterwards() -> None:
    host = Cutting(5)
    host.wait_for_cut()
    host.cluster.store.is_away = True
    host.loop.run_for(5.0)
    before = host.numbers
    host.produce(5)
    host.loop.run_for(60.0)
    assert len(host.numbers) <= len(before) + 1  # One cut may have been in flight when the outage began.
    host.cluster.store.is_away = False
    host.wait_for_cut(120.0)
    host.close()


@pytest.mark.slow
def test_objects_that_no_cut_needs_are_removed_after_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cut_retention, "KEPT_MS", 30_000)
    monkeypatch.setattr(cut_maker, "SCAN_INTERVAL_S", 10.0)
    monkeypatch.setattr(cut_maker, "TAILS_MAX", 10)
    host = Cutting(6)
    for _ in range(60):
        host.produce(1)
        host.loop.run_for(1.5)
        # Each cut (cluster snapshot) of about the last half minute must still have all its log files.
        for number in host.numbers[-15:]:
            cut = at_once(read_cut(StillBucket(host.cluster.store, FOLDER), f"cuts/{number:016x}"))
            assert {tail.name for tail in cut.tails} <= host.tails
    assert len(host.numbers) < 45
    assert len(host.tails) < 150
    assert len(host.newest().tails) <= 2 * 10 + 3
    host.close()


@pytest.mark.slow
def test_many_small_tails_are_merged(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each cut (cluster snapshot) adds log files (tails) to the archive, and a cluster may make four cuts a
    second. Without merging, small files would pile up.
    """
    monkeypatch.setattr(cut_maker, "MERGE_AFTER_TAILS", 10)
    host, sizes = Cutting(23, topic={"segment_bytes": 8 << 20}), dict[str, int]()
    for number in range(60):
        host.produce(1)
        host.wait(lambda number=number: host.newest().number > number)
        for name in host.tails:
            sizes.setdefault(name, len(host.cluster.store.objects[f"{FOLDER}/{name}"][0]))
    host.wait_for_cut()
    spec = host.leader.log.spec
    _, entries = host.cluster.run(host.pieces().contents(spec.topic_id, 0))
    assert [entry.index for entry in entries] == list(range(1, host.leader.log.last_index + 1))
    assert len(host.newest().tails) < 30
    # Each record is uploaded about twice, not once for every merge.
    assert sum(sizes.values()) < 3 * 60 * 4000
    host.close()


@pytest.mark.slow
def test_a_cluster_that_is_taken_over_refuses_writes_and_can_be_read() -> None:
    host = Cutting(7)
    host.produce(5)
    host.wait_for_cut()

    async def take_over() -> None:
        found = await find_cut(host.bucket, "other", has_data=False, take_over=True)
        await take(host.bucket, "other", found, 0, take_over=True)

    host.cluster.run(take_over())
    number = host.numbers[-1]
    host.wait(lambda: all(each.archive.taken_by for each in host.cluster.brokers.values()), 100.0)
    with pytest.raises(ArchiveTaken, match="cluster other has taken over"):
        host.produce(1)
    assert len(host.consume()) == 5
    host.loop.run_for(100.0)
    assert host.numbers[-1] == number
    host.close()


def test_a_hold_for_a_cut_expires_after_a_timeout() -> None:
    host = Cutting(8)
    host.wait_for_cut()
    slow = next(each for each in host.cluster.brokers if each != host.metadata_leader())
    part = host.cluster.brokers[slow].cut_participant
    mark = part.mark

    def answer_late(request: Any) -> Any:
        marks = mark(request)
        host.loop.spend(1.0)
        return marks

    part.mark = answer_late  # type: ignore[method-assign]
    host.produce(1)
    before = host.numbers
    host.loop.run_for(3.0)
    assert not any(each.cut_participant.is_held for each in host.cluster.brokers.values())
    assert len(host.numbers) <= len(before) + 1
    part.mark = mark  # type: ignore[method-assign]
    host.wait_for_cut()
    host.close()


@pytest.mark.slow
def test_a_cut_is_retried_soon_after_a_broker_fails_to_respond() -> None:
    host = Cutting(21)
    host.wait_for_cut()
    slow = next(each for each in host.cluster.brokers if each != host.metadata_leader())
    part = host.cluster.brokers[slow].cut_participant
    serve = part.serve

    async def hang(request: Any) -> Any:
        await asyncio.sleep(1000.0)

    part.serve = hang  # type: ignore[method-assign]
    host.loop.run_for(7.0)
    part.serve = serve  # type: ignore[method-assign]
    host.produce(1)
    host.wait_for_cut(20.0)
    host.close()


def test_a_missing_tail_is_rewritten() -> None:
    host = Cutting(22)
    host.produce(3)
    host.wait_for_cut()
    for name in host.tails:
        del host.cluster.store.objects[f"{FOLDER}/{name}"]
    host.cluster.kill_broker(host.metadata_leader())
    number = host.numbers[-1]
    host.wait(lambda: host.numbers[-1] > number, 60.0)
    spec = host.leader.log.spec
    _, entries = host.cluster.run(host.pieces().contents(spec.topic_id, 0))
    assert sum(b"2:x" in bytes(entry.frame) for entry in entries) == 1
    host.close()


def check_newest(host: Cutting) -> None:
    """Check that the newest cut has a readable log for every group, and that it contains the whole topic."""
    pieces, topics = host.pieces(), host.cluster.brokers[host.metadata_leader()].image.topics.values()
    for group in [(topic.topic_id, index) for topic in topics for index in range(len(topic.partitions))]:
        assert pieces.has(*group)
        host.cluster.run(pieces.contents(*group))
    assert len(set(last_indexes(host))) == 1


def lose_tail(host: Cutting, number: int, *, kept: int = 0) -> str:
    """Remove one log file (tail) of the newest cluster snapshot, or truncate it to ``kept`` bytes. Return the
    file's name.
    """
    name = f"{FOLDER}/{host.newest().tails[number].name}"
    data, time_ms = host.cluster.store.objects.pop(name)
    if kept:
        host.cluster.store.objects[name] = data[:kept], time_ms
    return name


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 100])
def test_a_tail_lost_while_the_cluster_is_idle_is_rewritten(
    kept: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To replace the lost log file (tail), the cluster uploads little more than the data that was in it."""
    monkeypatch.setattr(cut_maker, "SCAN_INTERVAL_S", 20.0)
    host = Cutting(24, topic={"segment_bytes": 8 << 20})
    for _ in range(4):
        host.produce(20)
        host.wait_for_cut()
    before = host.tails
    name = lose_tail(host, -2, kept=kept)
    host.wait(lambda: name not in {f"{FOLDER}/{each.name}" for each in host.newest().tails}, 100.0)
    check_newest(host)
    sizes = [len(host.cluster.store.objects[f"{FOLDER}/{each}"][0]) for each in host.tails - before]
    # The topic has 80 records, and only some are uploaded again.
    assert 20 * VALUE_BYTES < sum(sizes) < 60 * VALUE_BYTES
    archive = host.cluster.brokers[host.metadata_leader()].archive
    assert archive is not None
    assert archive.losses.rewritten == 1
    assert not archive.losses.count
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 100])
def test_after_a_full_restart_a_lost_tail_loses_only_its_own_contents(kept: int) -> None:
    host = Cutting(25, topic={"segment_bytes": 8 << 20})
    for _ in range(4):
        host.produce(20)
        host.wait_for_cut()
    before, number = host.tails, host.numbers[-1]
    lose_tail(host, -1, kept=kept)
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id)
        host.cluster.start_broker(broker_id)
    host.cluster.exchange_addresses()
    host.wait(lambda: host.leader_id is not None)
    host.wait(lambda: host.numbers[-1] > number, 60.0)
    host.wait_for_cut()
    check_newest(host)
    sizes = [len(host.cluster.store.objects[f"{FOLDER}/{each}"][0]) for each in host.tails - before]
    assert sum(sizes) < 50 * VALUE_BYTES  # The topic has 80 records, and only some are uploaded again.
    host.close()


def test_a_damaged_cut_does_not_prevent_later_cuts() -> None:
    """The next metadata leader continues from the cut before the damaged one."""
    host = Cutting(26)
    host.produce(3)
    host.wait_for_cut()
    name = max(name for name in host.cluster.store.objects if "/cuts/" in name)
    data, time_ms = host.cluster.store.objects[name]
    host.cluster.kill_broker(host.metadata_leader())
    host.cluster.store.objects[name] = data[:-1], time_ms
    number = host.numbers[-1]
    host.wait(lambda: host.numbers[-1] > number, 60.0)
    host.wait(lambda: host.leader_id is not None)
    host.wait_for_cut()
    check_newest(host)
    host.close()


@pytest.mark.slow
def test_a_cut_that_one_broker_refuses_is_not_uploaded_by_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """A broker rejects requests for a cut (cluster snapshot) until it has archived its older records, which
    may take hours. Meanwhile, the other brokers should not upload all their data for a cut that will fail.
    """
    monkeypatch.setattr(cut_participant, "TAIL_BYTES", 4000)
    monkeypatch.setattr(cut_participant, "_READ_BYTES", 4000)
    host = Cutting(31, topic={"segment_bytes": 8 << 20})
    host.wait_for_cut()
    other = next(each for each in host.cluster.brokers if each != host.leader_id)
    part = host.cluster.brokers[other].cut_participant
    write = part.write

    async def refuse(request: WriteTailRequest) -> Any:
        await write(replace(request, wanted=()))
        if request.is_cut:
            raise Busy("not all volumes are in the archive yet")
        return []

    part.write = refuse  # type: ignore[method-assign]
    host.produce(100)
    before = host.tails
    host.loop.run_for(60.0)
    assert len(host.tails - before) < 30  # A complete upload would create 100 files.
    part.write = write  # type: ignore[method-assign]
    host.wait_for_cut()
    host.close()


@pytest.mark.slow
def test_a_cut_that_takes_long_gets_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first cut (cluster snapshot) must upload all records that are not archived yet, and the object
    store may be slow.
    """
    monkeypatch.setattr(cut_maker, "_ATTEMPT_TIMEOUT_S", 3.0)
    monkeypatch.setattr(cut_participant, "TAIL_BYTES", 4000)
    monkeypatch.setattr(cut_participant, "_READ_BYTES", 4000)
    host = Cutting(32, topic={"segment_bytes": 8 << 20}, archive_interval_ms=100_000)
    host.wait_for_cut()
    host.produce(100)
    host.wait_for_cut(300.0)
    host.close()


class Saving(Cutting):
    """A cluster with the additional topic "safe", whose records are acknowledged only once they are
    archived.
    """

    def __init__(self, seed: int, brokers: int = 3, **settings: Any) -> None:
        super().__init__(seed, brokers, archive_interval_ms=10_000, **settings)
        self.wait(lambda: all(each.image.archive for each in self.cluster.brokers.values()))
        self.cluster.run(self.log("admin").create_topic("safe", config={"flush": "archive"}), node="admin")

    def values_in_cut(self) -> bytes:
        """Return the concatenated bytes of all log files (tails) of the newest cluster snapshot."""
        names = [f"{FOLDER}/{tail.name}" for tail in self.newest().tails]
        return b"".join(self.cluster.store.objects[name][0] for name in names)


@pytest.mark.slow
def test_a_record_is_acknowledged_when_the_archive_has_it() -> None:
    host = Saving(9)

    async def write() -> list[float]:
        took = []
        async with host.log("writer").producer(linger_ms=0, compression="none") as producer:
            for number in range(10):
                began = host.loop.time()
                await (await producer.send("safe", b"record %d." % number))
                took.append(host.loop.time() - began)
                assert b"record %d." % number in host.values_in_cut()
        return took

    took = host.cluster.run(write(), node="writer", seconds=100.0)
    assert sorted(took)[5] < 1.0  # A request to the simulated store takes up to 0.1 s.
    host.close()


def test_a_topic_with_flush_archive_can_be_created_right_after_startup() -> None:
    """Such a topic needs an archive, but right after startup the metadata does not list the archive yet."""
    cluster = SimCluster(14, 1, config=BrokerConfig(archive="sim://folder"))
    cluster.start()
    assert not cluster.brokers[0].image.archive
    log = aio.Log(cluster.bootstrap, lambda _: cluster.client("admin"))
    cluster.run(log.create_topic("safe", config={"flush": "archive"}), node="admin")
    cluster.close()


def test_a_commit_waits_for_the_archive_if_it_wrote_to_a_flush_archive_topic() -> None:
    host = Saving(10)

    async def write() -> tuple[float, float]:
        took = []
        for topic in ("safe", TOPIC):
            async with (
                host.log("writer").producer(transactional_id=topic) as producer,
                producer.transaction() as transaction,
            ):
                await transaction.send(topic, b"in " + topic.encode())
                await producer.flush()
                began = host.loop.time()
                await transaction.commit()
                took.append(host.loop.time() - began)
        return took[0], took[1]

    safe, other = host.cluster.run(write(), node="writer", seconds=100.0)
    assert other < 0.05 < safe
    host.close()


@pytest.mark.slow
def test_flush_archive_acknowledges_nothing_during_an_object_store_outage() -> None:
    host = Saving(11)
    host.cluster.store.is_away = True

    async def write() -> None:
        async with host.log("writer").producer(linger_ms=0, delivery_timeout_ms=5_000) as producer:
            await (await producer.send("safe", b"lost?"))

    with pytest.raises(RaftlogError):
        host.cluster.run(write(), node="writer", seconds=100.0)
    host.cluster.store.is_away = False
    host.close()


def test_a_duplicate_record_waits_for_the_archive_like_the_original() -> None:
    """The leader dies after it has appended the record, but before the record is archived."""
    host = Saving(12)
    host.cluster.store.is_away = True

    async def write() -> None:
        async with host.log("writer").producer(linger_ms=0, compression="none") as producer:
            await (await producer.send("safe", b"once"))
        assert b"once" in host.values_in_cut()

    task = host.loop.run_as("writer", write())
    host.loop.run_for(3.0)
    host.cluster.kill_broker(host.metadata_leader())
    host.loop.run_for(3.0)
    assert not task.done()
    host.cluster.store.is_away = False
    host.wait(task.done, 100.0)
    task.result()
    host.close()


def test_a_task_is_not_finished_while_a_cut_is_made() -> None:
    """A cut (cluster snapshot) captures partitions at slightly different times. If a task finished in
    between, the cut could show it as finished but lack the result that it wrote to another partition.
    """
    host = Saving(13)

    async def work() -> float:
        log = host.log("worker")
        await log.create_topic("tasks")
        async with log.queue("tasks") as queue:
            await queue.put(b"a task")
            (task,) = await queue.take()
            for broker in host.cluster.brokers.values():
                broker.cut_participant.hold(HoldRequest(1 << 40, 1, 700))
            began = host.loop.time()
            task.done()
            await queue.flush()
            return host.loop.time() - began

    assert 0.6 < host.cluster.run(work(), node="worker", seconds=100.0) < 2.0
    host.close()


@pytest.mark.slow
def test_other_topics_accept_writes_while_many_requests_wait_for_the_archive() -> None:
    """A broker limits the total size of all pending requests. Requests that wait for the archive must not use
    up that limit.
    """
    host = Saving(33, 1, connection_bytes_max=1 << 20, broker_bytes_max=2 << 20)
    host.cluster.store.is_away = True

    async def write() -> None:
        async with host.log("writer").producer(linger_ms=0, compression="none") as producer:
            for _ in range(20):
                await producer.send("safe", b"x" * 50_000)

    task = host.loop.run_as("writer", write())
    host.loop.run_for(60.0)
    began = host.loop.time()
    host.produce(5)
    assert host.loop.time() - began < 5.0
    host.cluster.store.is_away = False
    host.wait(task.done, 100.0)
    task.result()
    host.close()


@pytest.mark.slow
def test_a_commit_succeeds_when_the_store_is_back() -> None:
    host = Saving(35)
    host.cluster.store.is_away = True

    async def write() -> None:
        async with (
            host.log("writer").producer(transactional_id="writer") as producer,
            producer.transaction() as transaction,
        ):
            await transaction.send("safe", b"once")

    task = host.loop.run_as("writer", write())
    host.loop.run_for(25.0)
    assert not task.done()
    host.cluster.store.is_away = False
    host.wait(lambda: b"once" in host.values_in_cut(), 60.0)
    host.cluster.store.is_away = True
    host.loop.run_for(25.0)  # The producer is now waiting for the commit.
    assert not task.done()
    host.cluster.store.is_away = False
    host.wait(task.done, 100.0)
    task.result()
    host.close()


@pytest.mark.slow
def test_a_topic_created_during_a_cut_waits_for_the_next_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    """The metadata leader applies no entries while it makes a cut (cluster snapshot). A partition's leader
    can therefore accept records for a new topic that the cut does not contain.
    """
    monkeypatch.setattr(cut_maker, "HOLD_MS", 2000)
    host = Saving(41)
    leader, ask = host.metadata_leader(), cut_maker.CutMaker._send_to_brokers
    host.wait(lambda: host.newest().tails)
    host.wait(lambda: not any(each.cut_participant.is_held for each in host.cluster.brokers.values()))

    async def mark_late(self: Any, requests: Any) -> Any:
        if any(isinstance(each, MarkRequest) for each in requests.values()):
            monkeypatch.setattr(cut_maker.CutMaker, "_send_to_brokers", ask)
            await asyncio.sleep(1.0)
        return await ask(self, requests)

    async def create() -> None:
        config = {"flush": "archive"}
        await host.log("admin").create_topic("new", partitions=3, replication_factor=1, config=config)

    async def write() -> None:
        others = [address for address in host.cluster.bootstrap.addresses if address[0] != f"broker-{leader}"]
        found = replace(host.cluster.bootstrap, addresses=tuple(others))
        log = aio.Log(
            found, lambda _: ClusterClient(host.cluster.runtime("writer", "writer"), found, "writer")
        )
        async with log.producer(linger_ms=0, compression="none") as producer:
            await (await producer.send(TOPIC, b"it has a number now"))
            await is_there.wait()
            await (await producer.send("new", b"early", partition=(leader + 1) % 3))
        assert b"early" in host.values_in_cut()

    is_there = asyncio.Event()
    writing = host.loop.run_as("writer", write())
    host.loop.run_for(0.5)
    monkeypatch.setattr(cut_maker.CutMaker, "_send_to_brokers", mark_late)
    host.wait(lambda: all(each.cut_participant.is_held for each in host.cluster.brokers.values()))
    task = host.loop.run_as("admin", create())
    host.loop.run_for(0.2)
    is_there.set()
    host.wait(lambda: task.done() and writing.done(), 100.0)
    task.result()
    writing.result()
    host.close()
