"""Processors that resume after compaction has removed tombstones which they had not read."""

import asyncio
import random
from functools import partial

import pytest

import raftlog
from raftlog.config import ConsumerConfig
from raftlog.errors import OffsetOutOfRange, RequestTimeout, TransactionAborted
from raftlog.processing.stateful_stage import loading, progress_records, table_rebuild
from raftlog.processing.stateful_stage.commit import Commit
from raftlog.storage.config import StorageConfig
from tests.client.tombstone_kit import CONFIG, TOPIC, TombstoneWorld, warnings_in

JOIN = raftlog.joins.as_of(lambda order, price: b"none" if price is None else price.value, how="left")


@pytest.fixture
def world():
    with TombstoneWorld() as world:
        world.topics("orders", "out")
        yield world


def losses(world):
    (broker,) = world.cluster.brokers.values()
    return [(each.group, each.total) for each in broker.image.losses.entries]


def process(world, source, function, **settings):
    return world.call(lambda: world.log_of("app").process(source, "out", "g", function, **settings))


def start_join(world):
    return process(world, ["orders", TOPIC], JOIN, event_time=raftlog.EventTime("1s", idle="5s"))


def order(world):
    """Order both keys, and return the prices that the running join finds."""
    world.wait(2)
    for key in b"gone", b"kept":
        world.send("orders", b"1", key=key)
    world.wait(20)
    return world.values("out")[-2:]


def join_once(world):
    """Run the join for two orders. Return their prices, and the number of skipped records."""
    work = start_join(world)
    prices = order(world)
    world.run(work.stop(), "app")
    return prices, work.stats.skipped


def stop_over_a_deletion(world):
    assert join_once(world) == ([b"old", b"old"], 0)
    world.delete()
    world.expire_tombstones()


@pytest.mark.slow
def test_a_join_removes_the_deleted_row_for_good(world, caplog):
    stop_over_a_deletion(world)
    assert join_once(world) == ([b"none", b"old"], 1)
    assert join_once(world) == ([b"none", b"old"], 0)
    (warning,) = warnings_in(caplog)
    assert "has removed 1 deleted keys" in warning
    assert losses(world) == [("g", 1)]
    world.send(TOPIC, b"new", key=b"gone")
    assert join_once(world) == ([b"new", b"old"], 0)


@pytest.mark.slow
def test_a_join_keeps_a_row_until_it_reads_the_record_that_has_replaced_it(world):
    stop_over_a_deletion(world)
    world.send("orders", b"1", key=b"kept")
    world.wait(5)
    world.send(TOPIC, b"new", key=b"kept")
    world.compact()
    assert join_once(world) == ([b"none", b"new"], 1)
    assert world.values("out")[2] == b"old"


@pytest.mark.slow
def test_a_suspended_join_rebuilds_its_table(world):
    work = start_join(world)
    assert order(world) == [b"old", b"old"]
    with world.suspended():
        world.send(TOPIC, b"1", key=b"filler")  # the response to the fetch that is already waiting
        world.delete()
        world.expire_tombstones()
    assert order(world) == [b"none", b"old"]
    assert work.stats.skipped == 1


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["commit", "read"])
def test_a_rebuild_that_fails_is_repeated(world, monkeypatch, caplog, failure):
    send_state, read_keys, failed = Commit.send_state, table_rebuild._read_keys, []

    async def abort_the_rebuild(self, *arguments):
        if warnings_in(caplog) and not failed:
            failed.append(True)
            raise TransactionAborted("the test has aborted it")
        await send_state(self, *arguments)

    async def time_out_once(*arguments):
        if not failed:
            failed.append(True)
            raise RequestTimeout("the test has timed it out", indeterminate=False)
        return await read_keys(*arguments)

    stop_over_a_deletion(world)
    if failure == "commit":
        monkeypatch.setattr(Commit, "send_state", abort_the_rebuild)
    else:
        monkeypatch.setattr(table_rebuild, "_read_keys", time_out_once)
    assert join_once(world) == ([b"none", b"old"], 1)
    assert failed


@pytest.mark.slow
def test_no_order_is_joined_during_a_slow_rebuild(world, monkeypatch):
    read_keys = table_rebuild._read_keys

    async def slowly(*arguments):
        await asyncio.sleep(60)
        return await read_keys(*arguments)

    stop_over_a_deletion(world)
    monkeypatch.setattr(table_rebuild, "_read_keys", slowly)
    join_once(world)  # this worker stops before it has the keys
    assert len(world.values("out")) == 2
    start_join(world)
    world.wait(90)
    assert world.values("out")[2:] == [b"none", b"old"]


@pytest.mark.slow
def test_a_new_join_has_nothing_to_rebuild(world, caplog):
    world.delete()
    world.expire_tombstones()
    assert join_once(world) == ([b"none", b"old"], 0)
    assert warnings_in(caplog) == []


MODES = pytest.mark.parametrize(
    "settings",
    [{}, {"semantics": "at-least-once"}, {"state": raftlog.State()}],
    ids=["exactly-once", "at-least-once", "state"],
)


def copy_keys(world, settings, records_max=None):
    """Run a processor until it has nothing to do, or has copied some keys. Return its skipped records."""
    keys = []

    async def copy(record, *_):
        if len(keys) == records_max:
            raise raftlog.RetryLater(3600)
        keys.append(record.key)
        return record.key

    function = (lambda record, state: record.key) if "state" in settings else copy
    work = process(world, TOPIC, function, **settings)
    world.wait(15)
    world.run(work.stop(), "app")
    return work.stats.skipped


@pytest.mark.quick_cases("at-least-once")
@MODES
def test_a_processor_counts_missed_tombstones_as_skipped_records(world, settings):
    assert copy_keys(world, settings) == 0
    world.delete()
    world.expire_tombstones()
    with pytest.raises(OffsetOutOfRange, match=r"tombstones.*consumer=\{'auto_offset_reset': 'earliest'\}"):
        copy_keys(world, settings)
    may_skip = settings | {"consumer": {"auto_offset_reset": "earliest"}}
    assert [copy_keys(world, may_skip), copy_keys(world, settings)] == [1, 0]
    assert world.values("out")[:3] == [b"gone", b"kept", b"filler"]


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("is_read", [False, True])
def test_a_processor_that_reads_a_queue_is_reported_if_it_had_not_finished_the_tombstone(world, is_read):
    copy_keys(world, {"order": "key"})
    world.delete()
    if is_read:
        copy_keys(world, {"order": "key"})
    world.expire_tombstones()
    assert losses(world) == ([] if is_read else [("g", 1)])


@pytest.mark.slow
def test_a_processor_that_restarts_during_its_first_read_has_skipped_nothing(world):
    world.send(TOPIC, b"1", key=b"second")
    world.delete()
    world.expire_tombstones()
    assert copy_keys(world, {"batch_records": 1}, records_max=1) == 0
    assert world.committed("g") == [2]
    assert copy_keys(world, {}) == 0
    assert world.values("out")[:3] == [b"kept", b"second", b"filler"]


def swap(record, state):
    """Store the record's value, or clear the state if it has none. Return what the key had before."""
    before = repr(state.value).encode()
    state.value = None if record.value is None else record.value.decode()
    return before


@pytest.mark.slow
def test_a_worker_that_compaction_overtakes_loads_its_state_again(monkeypatch, caplog):
    world = TombstoneWorld(storage=StorageConfig(journal_bytes=4 << 20, reserve_bytes=8 << 20))
    world.topics("orders", "out")

    def run(key, value):
        world.send("orders", value, key=key)
        work = process(world, "orders", swap, state=raftlog.State(), until="end")
        world.run(work.wait(), "app")

    async def stall(*arguments, **options):
        async for records in read_batches(*arguments, **options):
            yield records
            if records:
                await resumed.wait()

    def compact():
        world.send("g.state", *(b" " + random.Random(n).randbytes(600_000) for n in range(3)), key=b"kfiller")
        world.wait(20)

    world.run(
        world.log.create_topic(
            "g.state", config=CONFIG | {"delete_retention_ms": 1000, "segment_bytes": 1 << 20}
        )
    )
    large = (
        random.Random(1).randbytes(70_000).hex().encode()
    )  # keeps the tombstone out of the prefetched data
    for key, value in (b"gone", b"old"), (b"a", large), (b"b", large), (b"c", large), (b"gone", None):
        run(key, value)
    read_batches, resumed = progress_records.read_batches, asyncio.Event()
    monkeypatch.setattr(loading, "read_batches", stall)
    monkeypatch.setattr(
        progress_records,
        "ConsumerConfig",
        partial(ConsumerConfig, prefetch_bytes=64 << 10, partition_fetch_bytes=1024),
    )
    world.send("orders", b"new", key=b"gone")
    process(world, "orders", swap, state=raftlog.State())
    world.wait(5)
    compact()
    compact()
    world.call(resumed.set)
    world.wait(10)
    assert world.values("out")[4:] == [b"'old'", b"None"]
    assert "loading the state again" in warnings_in(caplog)[0]
    world.cluster.close()
