"""Reads that take turns return the same records as reads that do not, whatever happens during a wait."""

import asyncio
from contextlib import contextmanager
from functools import partial
from itertools import pairwise

import pytest

from raftlog.net.rpc_records import READ_COMMITTED, FetchRequest
from raftlog.record.codec import encode_batch
from raftlog.security.client_quotas import LOOP_TIME, ClientQuotas
from raftlog.storage.read_turns import ReadTicket
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, batch
from tests.broker.requests.reader_kit import PROTOCOLS, ReaderWorld, Row

BUDGET = 4
PLACES = ("memory", "page cache", "disk", "volume")
SLOW = pytest.mark.slow


@contextmanager
def world_with(place, brokers=1, **options):
    """Start a cluster whose reads end after ``BUDGET`` entries. ``settle`` moves its records to ``place``."""
    config = {"segment_bytes": 64 << 10}
    if place == "volume":
        config |= {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0.01}
    else:
        config |= {"retention_bytes": 64 << 10}
    cache_bytes = 64 << 20 if place == "memory" else 0
    with ReaderWorld(
        brokers, budget=BUDGET, cache_bytes=cache_bytes, topic_config=config, **options
    ) as world:
        yield world


def keyed(value):
    return encode_batch([value], [value], 1000)


def settle(world, place):
    """Move the records of partition 0 to ``place``. Return the values that had to be added for that."""
    added = []
    if place == "volume":
        added = world.fill(20, size=4000, keys=keyed)
        world.until(lambda: world.replica(world.leader()).log.start_offset > 0, 300.0)
    elif place != "memory":
        world.flush_all()
        world.until(lambda: world.replica(world.leader()).log.tail.base_offset > 0)
    for disk in world.cluster.disks.values():
        disk.cached = place != "disk"
    return added


def write_transactions(world):
    """Write an aborted and a committed transaction that overlap, each longer than a read. Return the
    committed values.
    """
    aborting, committing = world.init("aborting"), world.init("committing")
    world.enlist(aborting, name="aborting")
    world.enlist(committing, name="committing")
    values = [b"committed %d" % number for number in range(10)]
    for sequence, value in enumerate(values):
        world.write(aborting, b"aborted", sequence=sequence)
        world.write(committing, value, sequence=sequence)
    world.end(aborting, commit=False, name="aborting")
    world.end(committing, name="committing")
    world.until(lambda: not world.replica(world.leader()).machine.open)
    return values


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("place", PLACES[:3])
def test_one_response_has_the_records_of_many_reads(place, protocol):
    with world_with(place, partitions=2) as world:
        first = world.fill(30) + write_transactions(world) + world.fill(30)
        second = world.fill(50, partition=1)
        settle(world, place)
        assert world.rows(world.reader(protocol).fetch(0, 7)) == [Row(first), Row(second[7:])]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_one_response_has_all_small_batches_of_a_volume(protocol):
    with world_with("volume") as world:
        values = world.fill(60, keys=keyed)
        values += settle(world, "volume")
        (row,) = world.rows(world.reader(protocol).fetch(3))
        assert len(row.values) > 60
        assert row.values == values[3 : 3 + len(row.values)]


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("place", ["memory", "page cache"])
def test_the_size_limit_covers_all_reads_of_a_partition(place, protocol):
    with world_with(place) as world:
        values = world.fill(200, size=100)
        settle(world, place)
        (row,) = world.rows(world.reader(protocol).fetch(0, bytes_max=10_000))
        batch_bytes = len(batch(values[0]))
        assert row.values == values[: len(row.values)]
        assert 7_000 < len(row.values) * batch_bytes <= 10_000


@pytest.mark.parametrize("place", PLACES[:3])
def test_min_bytes_and_max_wait_hold(place):
    with world_with(place) as world:
        values = world.fill(100, size=100)
        settle(world, place)
        reader = world.reader("kafka")
        batch_bytes = len(batch(values[0]))

        # The response needs more than one pass over its size limit, because the log counts its own headers.
        began = world.loop.time()
        (row,) = world.rows(
            reader.fetch(0, wait_ms=5000, min_bytes=80 * batch_bytes, bytes_max=81 * batch_bytes)
        )
        assert (len(row.values) >= 80, world.loop.time() - began < 1) == (True, True)

        began = world.loop.time()
        assert world.rows(reader.fetch(0, wait_ms=5000, min_bytes=101 * batch_bytes)) == [Row(values)]
        assert 5 <= world.loop.time() - began < 5.5


class HeldRead:
    """Makes every read wait for its turn, and holds the wait with the given number until ``release``."""

    def __init__(self, monkeypatch, world, number):
        self.waits = 0
        self._world = world
        self._number = number
        self._held = None
        monkeypatch.setattr(ReadTicket, "try_spend", lambda ticket, cost: False)
        monkeypatch.setattr(ReadTicket, "spend", self._spend)

    async def _spend(self, cost):
        self.waits += 1
        if self.waits == self._number:
            self._held = asyncio.get_running_loop().create_future()
            await self._held

    def reach(self):
        self._world.until(lambda: self._held is not None)

    def release(self):
        self._held.set_result(None)


def delete_the_records(world, leader):
    """Write so much that retention deletes the first segment."""
    replica = world.replica(leader)
    world.fill(50, size=4000)
    world.flush_all()
    world.until(lambda: replica.log.start_offset > 0 and not replica.machine.aborted, 120.0)
    return "OffsetOutOfRange"


def lose_the_leadership(world, leader):
    world.hand_over((leader + 1) % 3)
    return "NotLeader"


def truncate_and_lead_again(world, leader):
    """Let another leader replace entries at the end of the log, and then give the leadership back."""
    replica = world.replica(leader)
    last_index = replica.log.last_index
    world.isolate(leader)
    write = world.produce(world.dial(leader), keyed(b"truncated"))
    write.add_done_callback(lambda done: done.cancelled() or done.exception())
    world.until(lambda: replica.log.last_index > last_index)

    successor = world.leader(but=leader)
    world.cluster.network.heal()
    world.until(lambda: replica.leader_broker == successor and replica.node.applied > last_index)
    world.pass_time(1.0)
    world.hand_over(leader)
    return "NotLeader"


# The waits of a response are: before each read, after the disk, and before each run of a volume's entries.
WAITS = [
    ("memory", 1),
    ("memory", 2),
    pytest.param("memory", 5, marks=SLOW),
    pytest.param("page cache", 1, marks=SLOW),
    pytest.param("page cache", 2, marks=SLOW),
    pytest.param("disk", 1, marks=SLOW),
    ("disk", 2),
    pytest.param("disk", 3, marks=SLOW),
    pytest.param("disk", 4, marks=SLOW),
]


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(("place", "wait"), WAITS)
@pytest.mark.parametrize("event", [delete_the_records, lose_the_leadership, truncate_and_lead_again])
def test_a_read_checks_again_after_each_wait(event, place, wait, protocol, monkeypatch):
    with world_with(place, brokers=3) as world:
        values = write_transactions(world) + world.fill(20)
        settle(world, place)
        leader = world.leader()
        held = HeldRead(monkeypatch, world, wait)
        fetch = world.reader(protocol, leader).fetch(0, wait_ms=0)
        held.reach()

        error = event(world, leader)
        held.release()
        (row,) = world.rows(fetch)
        is_first_read = wait <= (2 if place == "disk" else 1)
        if is_first_read:
            assert row == Row([], error)
        else:
            # The response has only what was read and checked before the event.
            assert row == Row(values[: len(row.values)])
            assert 0 < len(row.values) < len(values)
        assert not world.broker(leader).store.damage.needing_repair


@pytest.mark.parametrize(("protocol", "wait"), [("native", 1), ("kafka", 1), ("kafka", 2), ("kafka", 4)])
@pytest.mark.parametrize("event", [lose_the_leadership, pytest.param(truncate_and_lead_again, marks=SLOW)])
def test_a_read_of_a_volume_checks_again_after_each_wait(event, protocol, wait, monkeypatch):
    with world_with("volume", brokers=3) as world:
        values = world.fill(30, keys=keyed)
        values += settle(world, "volume")
        leader = world.leader()
        replica = world.replica(leader)
        held = HeldRead(monkeypatch, world, wait)
        fetch = world.reader(protocol, leader).fetch(0, wait_ms=0)
        held.reach()

        error = event(world, leader)
        held.release()
        (row,) = world.rows(fetch)
        # The later waits only divide what one read has returned and checked.
        assert row == (Row([], error) if wait == 1 else Row(values[: replica.log.volumes.end_offset]))


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(("place", "wait"), WAITS)
def test_a_transaction_that_aborts_during_a_wait_is_not_shown(place, wait, protocol, monkeypatch):
    with world_with(place) as world:
        before = world.fill(25)
        producer = world.init()
        world.enlist(producer)
        for sequence in range(10):
            world.write(producer, b"aborted", sequence=sequence)
        after = world.fill(10)
        settle(world, place)
        held = HeldRead(monkeypatch, world, wait)
        fetch = world.reader(protocol).fetch(0)
        held.reach()

        world.end(producer, commit=False)
        world.until(lambda: not world.replica(0).machine.open)
        held.release()
        (row,) = world.rows(fetch)
        assert row == Row((before + after)[: len(row.values)])
        assert len(row.values) >= len(before)


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(("place", "wait"), [*WAITS, ("volume", 1)])
def test_reading_ends_if_the_connection_closes_during_a_wait(place, wait, protocol, monkeypatch):
    with world_with(place, partitions=2) as world:
        values = world.fill(100, keys=keyed)
        world.fill(100, partition=1, keys=keyed)
        settle(world, place)
        held = HeldRead(monkeypatch, world, wait)
        reader = world.reader(protocol)
        fetch = reader.fetch(0, 0)
        fetch.add_done_callback(lambda done: done.cancelled() or done.exception())
        held.reach()

        reader.close()
        world.pass_time(0.1)
        held.release()
        world.pass_time(1.0)
        assert held.waits <= wait + 1, "only the read that has begun may finish"
        assert (world.broker(0).server.in_flight_bytes, world.replica(0).readers_waiting) == (0, 0)
        assert world.rows(world.reader(protocol).fetch(0))[0].values[:100] == values


def fetch_together(world, fetches):
    """Start fetches so that the broker receives them in one turn, and return their tasks."""
    world.loop.pause(broker_name(0))
    tasks = []
    for fetch in fetches:
        tasks.append(fetch())
        world.pass_time(0.005)
    world.loop.resume(broker_name(0))
    return tasks


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_responses_are_built_oldest_first_and_a_tail_reader_does_not_wait_for_them(protocol):
    with ReaderWorld(budget=64, latency=(0.001, 0.001)) as world:
        values = world.fill(1000)
        *crowd, tail = (world.reader(protocol) for _ in range(6))
        replica = world.replica(0)
        order = []

        def note_progress(node):
            if not order or order[-1] != replica.traffic.bytes_out:
                order.append(replica.traffic.bytes_out)

        world.loop.on_step = note_progress
        tasks = fetch_together(
            world, [*(lambda each=each: each.fetch(0) for each in crowd), lambda: tail.fetch(999)]
        )
        assert [world.rows(task) for task in tasks] == [[Row(values)]] * 5 + [[Row(values[999:])]]

        # The tail reader arrived last, and was served before the first of the others was complete.
        sizes = [after - before for before, after in pairwise(order)]
        assert sum(sizes[: sizes.index(min(sizes))]) < order[-1] / 5


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_in_a_crowd_an_overdue_response_is_short_but_has_every_partition(protocol):
    with ReaderWorld(budget=8, partitions=3) as world:
        values = [world.fill(100, partition) for partition in range(3)]
        readers = [world.reader(protocol) for _ in range(4)]
        tasks = fetch_together(world, [lambda each=each: each.fetch(0, 0, 0, wait_ms=0) for each in readers])
        responses = [world.rows(task) for task in tasks]

        assert responses[1] == [Row(each[:8]) for each in values]
        assert responses[-1] == [Row(each) for each in values], "nobody waits behind the last one"


def test_a_session_sends_the_partitions_that_an_overdue_response_left_out_first():
    with ReaderWorld(budget=8, partitions=3) as world:
        values = [world.fill(100, partition, size=8 + partition) for partition in range(3)]
        reader, *others = (world.reader("native") for _ in range(4))
        first, *_ = fetch_together(
            world,
            [
                partial(reader.fetch, 0, 0, 0, wait_ms=0, session=1),
                *(partial(other.fetch, 0, 0, 0) for other in others),
            ],
        )
        (row,) = world.rows(first)
        assert row == Row(values[0][: len(row.values)])
        assert len(row.values) < 100

        world.pass_time(1.0)
        following = FetchRequest(0, 1 << 20, [], READ_COMMITTED, session=1, first=3)
        assert world.rows(world.loop.run_as(RAW, reader.send(following))) == [Row(values[1]), Row(values[2])]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_the_later_turns_of_a_response_count_against_the_quota_of_time(protocol, monkeypatch):
    with world_with("memory") as world:
        values = world.fill(25 * BUDGET)
        reader = world.reader(protocol)
        world.broker(0).server.quotas.change({(None, ""): {LOOP_TIME: 50.0}})
        charged = []
        monkeypatch.setattr(
            ClientQuotas, "use", lambda self, client, client_id, limit, *_: charged.append(limit) or 0
        )

        assert world.rows(reader.fetch(0)) == [Row(values)]
        assert charged.count(LOOP_TIME) >= 24
