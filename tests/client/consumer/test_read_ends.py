"""Tests that a bounded read includes what was committed before it began, or raises an error."""

import asyncio
from collections import Counter
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from raftlog.api.extension import cluster_of
from raftlog.broker.requests import coordinator_requests
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.consumer.read_ends import OWN_WAIT_S, QUIET_WAIT_S, ReadEnds
from raftlog.data.spans import resolve
from raftlog.errors import IncompleteRead
from raftlog.net.rpc_records import ListOffsetsRequest
from raftlog.net.rpc_transactions import DescribeTransactionsRequest, OpenTransactionsRequest
from simulator.checks.bounded_reads import KINDS, BoundedReader
from tests.client.idle_world import IdleWorld

AT_ONCE_S = 0.5


class World(IdleWorld):
    """Has the topic "t", and keeps track of what was committed to it."""

    def __init__(self, caplog, **options):
        super().__init__(**options)
        self._caplog = caplog
        self.places = {}
        self.topics("t")
        self.write(b"before")

    @property
    def warnings(self):
        return [each for each in self._caplog.messages if each.startswith("this read")]

    def write(self, key):
        async def write():
            async with self.log.producer() as producer:
                self.places[key] = await (await producer.send("t", key, key=key))

        self.run(write())

    def open(self, name="open", node="app", **settings):
        """Return an open transaction that has written its name."""

        async def write():
            txn = await self.log_of(node).once(name, **settings).begin()
            await (await txn.send("t", name.encode(), key=name.encode()))
            self.loop.abandon(txn)  # Otherwise the garbage collector could abort it.
            return txn

        return self.run(write(), node)

    def later(self, seconds, work, node="app"):
        async def delayed():
            await asyncio.sleep(seconds)
            await work()

        self.loop.run_as(node, delayed())

    def timed(self, work):
        began = self.loop.time()
        return self.run(work, "reader"), self.loop.time() - began

    def read(self, idle_timeout=None, **settings):
        """Return the keys of a bounded read, and its duration."""

        async def read():
            async with self.log_of("reader").consumer("t", **settings) as consumer:
                return [each.key async for each in consumer.records("end", idle_timeout)]

        return self.timed(read())

    def check(self, kind):
        """Check that a read returns all committed keys, and return its duration."""
        _, seconds = self.timed(BoundedReader(self.log_of("reader"), "t", self.places, Counter()).check(kind))
        return seconds


@pytest.fixture
def world(caplog):
    with World(caplog) as made:
        yield made


@pytest.fixture
def requests(monkeypatch):
    """The types of the requests that clients send."""
    sent, original = [], ClusterClient.call

    def call(self, connection, request, *arguments, **options):
        sent.append(type(request))
        return original(self, connection, request, *arguments, **options)

    monkeypatch.setattr(ClusterClient, "call", call)
    return sent


def each_kind():
    return pytest.mark.parametrize(
        "kind", [kind if kind == "consumer" else pytest.param(kind, marks=pytest.mark.slow) for kind in KINDS]
    )


@each_kind()
def test_a_read_waits_for_a_young_transaction(world, kind):
    txn = world.open()
    world.write(b"behind")
    world.later(4, txn.abort)
    if kind == "catch_up":  # Its table is loaded when the first transaction ends.
        world.later(1, lambda: hold_back_again(world))
    assert world.check(kind) > 3


async def hold_back_again(world):
    log = world.log_of("app")
    async with log.once("second") as txn, log.producer() as producer:
        await (await txn.send("t", b"", key=b"second"))
        world.places[b"behind both"] = await (await producer.send("t", b"", key=b"behind both"))
        await asyncio.sleep(6)


@each_kind()
def test_a_read_outwaits_an_abandoned_transaction_and_says_so(world, kind):
    world.open()
    world.write(b"behind")
    world.loop.kill("app")
    assert 59 < world.check(kind) < 70
    assert world.warnings == [
        "this read waits, because the open transaction 'raftlog.once/open' holds back the offsets 1 to 2 of "
        "t[0] (if its producer has died, it ends at its timeout, or with "
        f"`raftlog transactions abort raftlog.once/open --cluster {world.cluster.plan.cluster_name}`)"
    ]


def test_aborting_the_transaction_ends_the_wait(world):
    world.open()
    world.write(b"behind")
    world.later(5, lambda: world.log.abort_transaction("raftlog.once/open"), "admin")
    assert world.read() == ([b"before", b"behind"], pytest.approx(5, abs=AT_ONCE_S))


def test_a_short_wait_is_not_logged(world):
    world.later(QUIET_WAIT_S / 2, world.open().abort)
    world.write(b"behind")
    assert (world.read()[0], world.warnings) == ([b"before", b"behind"], [])


@each_kind()
def test_a_read_neither_waits_nor_warns_if_nothing_committed_lies_behind(world, kind):
    earlier = world.open("earlier")
    world.open()
    world.run(earlier.commit(), "app")  # Only its marker lies behind.
    world.run(world.open("aborted").abort(), "app")
    world.open("also open")
    assert world.check(kind) < 5
    assert world.warnings == []


def test_a_transaction_that_commits_during_the_wait_is_read_whole(world):
    txn = world.open()
    world.run(world.open("behind").commit(), "app")

    async def finish():
        await txn.send("t", b"", key=b"rest")
        await txn.commit()

    world.later(2, finish)
    keys, seconds = world.read()
    assert keys == [b"before", b"open", b"behind", b"rest"]
    assert seconds == pytest.approx(2, abs=AT_ONCE_S)


def test_a_read_does_not_wait_for_a_transaction_that_began_after_its_second_lookup(world):
    txn = world.open()
    world.write(b"behind")
    world.later(1, lambda: hold_back_again(world))
    world.later(2, txn.abort)

    async def hold_back_a_third_time():
        async with world.log_of("app").once("third") as third, world.log_of("app").producer() as producer:
            await (await third.send("t", b"", key=b"third"))
            await (await producer.send("t", b"", key=b"behind all"))
            await asyncio.sleep(6)

    world.later(3, hold_back_a_third_time)
    keys, seconds = world.read()
    assert keys == [b"before", b"behind", b"second", b"behind both"]
    assert seconds < 7 + AT_ONCE_S


@each_kind()
def test_a_read_raises_if_its_own_process_holds_records_back(world, kind):
    txn = world.open(node="reader")
    world.write(b"behind")
    began = world.loop.time()
    with pytest.raises(IncompleteRead, match="this process has opened the transaction"):
        world.check(kind)
    assert OWN_WAIT_S <= world.loop.time() - began < OWN_WAIT_S + 2
    world.run(txn.commit(), "reader")
    assert world.check(kind) < 5


def test_a_read_waits_for_a_short_transaction_of_another_task_in_its_process(world):
    txn = world.open(node="reader")
    world.write(b"behind")
    world.later(3, txn.commit, "reader")
    assert world.read()[0] == [b"before", b"open", b"behind"]


def test_a_table_whose_load_was_held_back_can_load_again(world):
    txn = world.open(node="reader")
    world.write(b"behind")
    table = world.call(lambda: world.log_of("reader").table("t"), "reader")
    with pytest.raises(IncompleteRead):
        world.run(table.catch_up(), "reader")
    world.run(txn.abort(), "reader")
    world.run(table.catch_up(), "reader")
    assert set(table) == {b"before", b"behind"}


@pytest.mark.parametrize("group", [None, "g"])
def test_idle_timeout_ends_the_wait_with_an_error_and_the_read_can_continue(world, group):
    txn = world.open()
    world.write(b"behind")

    async def read():
        async with world.log_of("reader").consumer("t", group=group) as consumer:
            records = consumer.records("end", idle_timeout=2)
            began = world.loop.time()
            with pytest.raises(IncompleteRead, match="once/open' holds back the offsets 1 to 2"):
                await anext(records)
            if group:
                await consumer.commit()
            assert 2 <= world.loop.time() - began < 2 + AT_ONCE_S

            world.later(0, txn.abort)
            return [each.key async for each in records]

    assert world.run(read(), "reader") == [b"before", b"behind"]


def test_losing_the_leader_does_not_prolong_the_wait(world):
    async def find():
        cluster = cluster_of(world.log_of("reader"))
        return await ReadEnds(cluster).find((await cluster.topic("t", timeout=5)).partitions, timeout=2)

    async def kill():
        for broker in list(world.cluster.brokers):
            world.cluster.kill_broker(broker)

    world.open()
    world.write(b"behind")
    world.later(1, kill)
    began = world.loop.time()
    with pytest.raises(IncompleteRead):
        world.timed(find())
    assert 2 <= world.loop.time() - began < 3


def test_catch_up_names_the_transaction_within_its_timeout(world):
    async def load():
        return await world.log_of("reader").table("t").__aenter__()

    table, _ = world.timed(load())
    world.open()
    world.write(b"behind")
    began = world.loop.time()
    with pytest.raises(IncompleteRead, match="once/open"):
        world.timed(table.catch_up(timeout=2))
    assert 1 < world.loop.time() - began <= 2
    world.timed(table.catch_up(timeout=None))
    assert set(table) == {b"before", b"behind"}


def test_closing_the_consumer_ends_the_wait(world):
    world.open()
    world.write(b"behind")

    async def read():
        consumer = world.log_of("reader").consumer("t")
        world.later(1, consumer.close, "reader")
        return [each async for each in consumer.records(until="end")]

    assert world.timed(read())[1] < 1 + AT_ONCE_S
    assert world.warnings == []


def test_other_reads_and_positions_do_not_wait(world):
    world.open()
    world.write(b"behind")

    async def position_at_end():
        async with world.log_of("reader").consumer("t", auto_offset_reset="latest") as consumer:
            return await consumer.position(("t", 0))

    for found, seconds in (world.read(isolation="read_uncommitted"), world.timed(position_at_end())):
        assert found in ([b"before", b"open", b"behind"], 1)
        assert seconds < AT_ONCE_S
    assert world.warnings == []


def test_a_dataset_waits_only_if_the_transaction_cuts_it_short(world):
    def now():
        world.wait(0.1)
        return datetime.fromtimestamp(world.loop.wall_ms() / 1000, UTC)

    async def span(start, end):
        cluster = cluster_of(world.log_of("reader"))
        views = (await cluster.topic("t", timeout=5)).partitions
        (found,) = await resolve(OffsetFinder(cluster), views, start, end, {}, ReadEnds(cluster))
        return found.start, found.end

    early = now()
    world.write(b"also before")
    txn = world.open()
    middle = now()
    world.write(b"behind")
    assert world.timed(span("earliest", early)) == ((0, 1), pytest.approx(0, abs=AT_ONCE_S))
    assert world.timed(span("earliest", 2)) == ((0, 2), pytest.approx(0, abs=AT_ONCE_S))
    reads = [world.start(span(*bounds), "reader") for bounds in [(middle, now()), ("latest", "latest")]]
    world.wait(1)
    world.run(txn.abort(), "app")
    world.wait(1)
    assert [each.result()[0] for each in reads] == [3, 2]
    assert all(each.result()[1] >= 4 for each in reads)
    assert world.warnings == []


def test_an_ordinary_read_needs_one_lookup(world, requests):
    world.open()
    requests.clear()
    world.read()
    assert requests.count(ListOffsetsRequest) == 2, "one for the start, and one for the end"
    assert not {OpenTransactionsRequest, DescribeTransactionsRequest} & set(requests)


def test_a_hanging_transaction_is_named_by_its_producer(world, monkeypatch):
    async def no_transactions(replica, request):
        return replace(await replica.describe(request), transactions=[])

    world.open()
    world.write(b"behind")
    monkeypatch.setattr(coordinator_requests, "_describe_transactions", no_transactions)
    world.cluster.stop_broker(0)
    world.cluster.start_broker(0)
    with pytest.raises(IncompleteRead) as raised:
        world.read(idle_timeout=5)
    (found,) = world.run(world.log.open_transactions("t"))
    assert f"the open transaction of producer {found.producer_id} " in str(raised.value)
    assert "`raftlog transactions list --topic t" in str(raised.value)


@pytest.mark.parametrize("is_held_back", [False, True])
def test_a_restarted_broker_finds_out_what_lies_behind_a_transaction(world, is_held_back):
    world.open(transaction_timeout_ms=600_000)
    world.run(world.open("aborted").abort(), "app")
    if is_held_back:
        world.run(world.open("behind").commit(), "app")
    world.open("also open")
    world.wait(10)
    world.cluster.stop_broker(0)
    world.cluster.start_broker(0)
    (replica,) = [each for each in world.cluster.brokers[0].replicas if each.log.spec.topic == "t"]
    assert replica.machine.open, "the broker should start from a snapshot that has the open transactions"
    world.wait(1)
    assert world.run(world.log.describe_topic("t")).partitions[0].held_back == (4 if is_held_back else 0)
    if is_held_back:
        with pytest.raises(IncompleteRead, match="offsets 1 to 4 of"):
            world.read(idle_timeout=1)
    else:
        assert world.read()[0] == [b"before"]


# -- transactions across partitions --------------------------------------------------------------------------


def open_transfer(world):
    """Return an open transaction with a record in "t" and in "u". Only "t" has a committed one behind it."""
    world.topics("u")
    txn = world.open("debit")

    async def credit():
        await (await txn.send("u", b"", key=b"credit"))

    world.run(credit(), "app")
    world.write(b"behind")
    return txn


def read_both(world, **settings):
    async def read():
        async with world.log_of("reader").consumer("t", "u", **settings) as consumer:
            return {each.key async for each in consumer.records("end")}

    return world.timed(read())


@pytest.mark.parametrize("group", [None, "g"])
def test_a_read_that_has_waited_for_a_transaction_returns_all_of_it(world, group):
    world.later(2, open_transfer(world).commit)
    assert read_both(world, group=group)[0] == {b"before", b"debit", b"credit", b"behind"}


def test_the_second_lookup_waits_for_what_is_held_back_by_then(world):
    async def block_the_other_topic():
        log = world.log_of("app")
        txn = await log.once("late").begin()
        world.loop.abandon(txn)
        await (await txn.send("u", b""))
        async with log.producer() as producer:
            await producer.send("u", b"", key=b"behind late")

    world.later(6, open_transfer(world).commit)
    world.later(5, block_the_other_topic)
    assert read_both(world)[0] == {b"before", b"debit", b"credit", b"behind", b"behind late"}
    assert "'raftlog.once/late' holds back the offsets 1 to 2 of u[0]" in world.warnings[-1]
