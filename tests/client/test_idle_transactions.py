"""Tests that clients with transactions continue after weeks of idleness or suspension, unless they were
fenced.
"""

import asyncio
from contextlib import nullcontext

import pytest
from waiting import until

import raftlog
from raftlog.errors import ConfigError, ProducerFenced, TransactionAborted, UnknownTransactionalId
from raftlog.testing import LocalCluster
from tests.client.idle_world import DAY, HOUR, IdleWorld

KEPT = "raftlog.broker.coordinators.transaction_replica.EXPIRED_IDS_KEPT"


@pytest.fixture
def world():
    with IdleWorld() as made:
        made.topics("in", "other", "out")
        yield made


@pytest.fixture(params=["idle", "suspended"])
def away(request, world, monkeypatch):
    """Provide a context in which the process "app" is idle or suspended."""
    if request.param == "suspended":
        return world.suspended
    monkeypatch.setattr(KEPT, 0)  # a running process must not depend on the ids that the brokers keep
    return nullcontext


def open_producer(world, node="app", name="fixed"):
    return world.run(
        world.call(lambda: world.log_of(node).producer(transactional_id=name), node).__aenter__(), node
    )


def write(world, producer, value, node="app"):
    async def transact():
        async with producer.transaction() as txn:
            await txn.send("out", value)

    world.run(transact(), node)


def listed(world):
    return [each.transactional_id for each in world.run(world.log.transactions())]


@pytest.mark.slow
def test_producer_continues_without_an_error(world, away):
    producer = open_producer(world)
    write(world, producer, b"1")
    with away():
        world.pass_days(9)
    write(world, producer, b"2")
    assert world.values("out") == [b"1", b"2"]


@pytest.mark.quick_cases("idle-0-closed")
@pytest.mark.parametrize("successor", ["alive", "closed"])
@pytest.mark.parametrize("days_before", [0, 9])
def test_fenced_producer_stays_out(world, away, successor, days_before):
    old = open_producer(world)
    write(world, old, b"old")
    with away():
        world.pass_days(days_before)
        new = open_producer(world, "next")
        write(world, new, b"new", "next")
        if successor == "closed":
            world.run(new.close(), "next")
        world.pass_days(9)
        assert listed(world) == (["fixed"] if successor == "alive" else [])
    with pytest.raises(ProducerFenced):
        write(world, old, b"fenced")
    if successor == "alive":
        write(world, new, b"new", "next")
    assert set(world.values("out")) == {b"old", b"new"}


def test_renewals_continue_after_an_outage(world, monkeypatch):
    monkeypatch.setattr(KEPT, 0)
    producer = open_producer(world)
    world.cluster.kill_broker(0)
    world.pass_days(0.25, step=2 * HOUR)
    world.cluster.start_broker(0)
    world.pass_days(10)
    write(world, producer, b"1")
    assert world.values("out") == [b"1"]


def test_only_the_newest_expired_ids_are_kept(world, monkeypatch):
    monkeypatch.setattr(KEPT, 2)
    producers = [open_producer(world, name=name) for name in "cab"]
    with world.suspended():
        world.pass_days(9)
        assert listed(world) == []
    with pytest.raises(UnknownTransactionalId):
        write(world, producers[0], b"c")
    write(world, producers[1], b"a")
    write(world, producers[2], b"b")
    assert world.values("out") == [b"a", b"b"]


@pytest.mark.quick_cases("out")
@pytest.mark.parametrize("early_topic", ["out", "other"])
def test_producer_that_was_suspended_in_a_transaction_blocks_no_reader(world, early_topic):
    producer = open_producer(world)
    write(world, producer, b"first")  # the next transaction enlists the same partition
    txn = world.run(world.call(producer.transaction).begin(), "app")

    async def send(value):
        await (await txn.send(early_topic, value))

    world.run(send(b"early"), "app")
    with world.suspended():
        world.pass_days(9)

    async def finish():
        try:
            await txn.send("out", b"late")
            await txn.commit()
        finally:
            await txn.abort()

    with pytest.raises(TransactionAborted):
        world.run(finish(), "app")
    world.send("out", b"plain")
    assert world.values("out") == [b"first", b"plain"]
    write(world, producer, b"next")
    assert world.values("out") == [b"first", b"plain", b"next"]


async def copy(record):
    return record.value


def _count(count, record):
    return count + 1


EVENT_TIME = {"event_time": raftlog.EventTime("1s", idle="10s")}
PROCESSORS = {
    "plain": ("in", copy, {}),
    "fixed id": ("in", copy, {"transactional_id": "fixed"}),
    "key": ("in", copy, {"order": "key"}),
    "state": ("in", lambda record, state: record.value, {"state": raftlog.State()}),
    "window": ("in", raftlog.windows.tumbling("5s", _count, initial=0), EVENT_TIME),
    "join": (
        ["in", "other"],
        raftlog.joins.interval(lambda left, right: left.value, before="5s", after="5s"),
        EVENT_TIME,
    ),
}


def feed(world):
    for topic in ("in", "other"):
        world.send(topic, b"1", key=b"a")
    world.wait(45)


@pytest.mark.slow
@pytest.mark.parametrize("kind", PROCESSORS)
def test_processor_continues(world, away, kind):
    source, function, settings = PROCESSORS[kind]
    work = world.call(lambda: world.log_of("app").process(source, "out", "group", function, **settings))
    feed(world)
    with away():
        world.pass_days(9)
    feed(world)
    assert not work.done()
    assert len(world.values("out")) == 2


@pytest.mark.slow
def test_fenced_processor_stays_out_after_its_successor_has_expired(world, away):
    def start(node):
        log = world.log_of(node)
        return world.call(lambda: log.process("in", "out", "group", copy, transactional_id="fixed"), node)

    old = start("app")
    feed(world)
    with away():
        start("next")
        world.wait(5)
        world.loop.kill("next")
        world.pass_days(9)
    feed(world)
    with pytest.raises(ProducerFenced):
        world.run(old.wait(), "app")
    assert world.values("out") == [b"1"]


@pytest.mark.slow
def test_timer_fires_after_more_than_a_week(world, away):
    def remind(record, state):
        state.value, state.timer_ms = 1, state.watermark_ms + 8 * DAY * 1000

    state = raftlog.State(on_timer=lambda *_: b"due")
    work = world.call(lambda: world.log_of("app").process("in", "out", "g", remind, state=state))
    feed(world)
    with away():
        world.pass_days(9)
    world.wait(45)
    assert not work.done()
    assert world.values("out") == [b"due"]


@pytest.mark.quick_cases("suspended")
def test_queue_worker_continues(world, away):
    async def run(task):
        return task.value

    async def ask(value):
        queue = world.log.queue("in")
        return await queue.result(await queue.put(value), timeout=120)

    async def work():
        await world.log_of("app").queue("in").work(run)

    world.start(work())
    assert world.run(ask(b"1")) == b"1"
    with away():
        world.pass_days(9)
    assert world.run(ask(b"2")) == b"2"


@pytest.mark.quick_cases("suspended")
def test_run_continues(world, away):
    resume = asyncio.Event()

    async def program():
        async with world.log_of("app").run("nightly") as run:
            first = await run.step("first", lambda: 1)
            await resume.wait()
            return first, await run.step("second", lambda: 2)

    task = world.start(program())
    world.wait(5)
    with away():
        world.pass_days(9)
    world.call(resume.set)
    world.wait(30)
    assert task.result() == (1, 2)


@pytest.mark.slow
def test_blocking_producer_renews_its_id_and_learns_that_it_was_fenced(monkeypatch):
    monkeypatch.setattr("raftlog.client.producer.transaction_manager.RENEWAL_S", 0.05)
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("out")
        with log.producer(transactional_id="fixed") as producer:
            for value in (b"1", b"2"):
                renewed = log.describe_transaction("fixed").epoch + 2
                until("two renewals", lambda least=renewed: log.describe_transaction("fixed").epoch >= least)
                with producer.transaction() as txn:
                    txn.send("out", value)
            log.producer(transactional_id="fixed").close()
            until("the producer has noticed", lambda: producer._manager.error is not None)
            with pytest.raises(ProducerFenced):
                producer.transaction().begin()
        with log.consumer("out") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"1", b"2"]


def test_the_brokers_decide_how_long_a_transaction_timeout_may_be():
    async def write(log, minutes):
        async with log.once(f"{minutes}", transaction_timeout_ms=minutes * 60_000) as txn:
            await txn.send("t", b"%d" % minutes)

    with IdleWorld(config={"transaction_timeout_ms_max": 3_600_000}) as world:
        world.topics("t")
        world.run(write(world.log, 30))
        with pytest.raises(ConfigError, match="from 1 to 3600000 ms"):
            world.run(write(world.log, 61))
        assert world.values("t") == [b"30"]
