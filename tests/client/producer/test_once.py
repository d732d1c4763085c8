"""``log.once`` on production brokers in virtual time: each id commits once, whatever happens around it."""

import asyncio
import contextlib
import gc
import sys
import uuid

import pytest

from raftlog import serde
from raftlog.broker.archiving.access.archive_waiters import ArchiveWaiters
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.client.admin.health import judge
from raftlog.errors import (
    CommitInDoubt,
    ConfigError,
    InvalidTransaction,
    ProducerFenced,
    RequestTimeout,
    TooManyOnceIds,
    TransactionAborted,
    TransactionTimedOut,
    UnknownTransactionalId,
)
from raftlog.net.rpc_transactions import EnlistRequest
from raftlog.testing import LocalCluster
from tests.broker.archiving.archive_kit import Site, close_clusters  # noqa: F401
from tests.client.idle_world import HOUR, IdleWorld


@pytest.fixture
def world(request):
    with IdleWorld(**getattr(request, "param", {})) as made:
        made.topics("out", "other")
        yield made


def with_world(**options):
    return pytest.mark.parametrize("world", [options], indirect=True, ids=["custom"])


def block(world, once_id, *values, node="app", topic="out", **settings):
    """Run a whole block, and return whether it was a repeat."""

    async def run():
        async with world.log_of(node).once(once_id, **settings) as txn:
            for value in values:
                await txn.send(topic, value)
        return txn.is_repeat

    return world.run(run(), node)


def enter(world, once_id, *values, node="first", **settings):
    """Begin a block, wait until its records are written, and leave it open."""

    async def run():
        txn = await world.log_of(node).once(once_id, **settings).__aenter__()
        for value in values:
            await (await txn.send("out", value))
        return txn

    return world.run(run(), node)


def leave(world, txn, node="first"):
    world.run(txn.__aexit__(None, None, None), node)


def coordinator(world):
    return next(each for broker in world.cluster.brokers.values() for each in broker.replicas.coordinators())


def remembered(world):
    world.wait(1)
    return coordinator(world).machine.once_id_count


def test_a_repeat_runs_but_its_records_are_discarded_with_one_warning(world, caplog):
    assert not block(world, "order-1", b"a", b"b")
    assert not caplog.text

    async def repeat():
        async with world.log_of("app").once("order-1", value_serializer=serde.json) as txn:
            assert txn.is_repeat
            one = await (await txn.send("out", {"n": 1}))
            many = await txn.send_batch("other", iter([1, 2, 3]))
            unchecked = await txn.send("out", 4)
        return one, await many, await unchecked

    one, (many,), unchecked = world.run(repeat(), "app")
    assert (one.offset, many.base_offset, many.count, unchecked.offset) == (-1, -1, 3, -1)
    assert (world.values("out"), world.values("other")) == ([b"a", b"b"], [])
    assert ["'order-1'" in each.getMessage() for each in caplog.records] == [True]


def test_a_repeat_may_send_more_than_its_buffer_holds(world):
    block(world, "big", b"a")
    assert block(world, "big", *[bytes(10_000)] * 50, buffer_bytes=64 << 10)


def test_an_exception_or_an_empty_block_leaves_the_id_unused_and_takes_no_room(world):
    async def fail():
        async with world.log_of("app").once("x") as txn:
            await (await txn.send("out", b"failed"))
            raise KeyError

    with pytest.raises(KeyError):
        world.run(fail(), "app")
    assert remembered(world) == 0
    assert not block(world, "x")
    assert remembered(world) == 0
    assert not block(world, "x", b"real")
    assert world.values("out") == [b"real"]


@pytest.mark.parametrize("sent", [(), (b"early",)])
@pytest.mark.parametrize("second", ["commits", "is open", "is empty"])
def test_a_new_attempt_fences_an_open_one(world, sent, second):
    first = enter(world, "x", *sent)
    txn = enter(world, "x", *([] if second == "is empty" else [b"second"]), node="second")
    if second != "is open":
        leave(world, txn, "second")
        world.wait(1)
    world.run(first.send("other", b"late"), "first")
    with pytest.raises(ProducerFenced, match="Do not return as if"):
        leave(world, first)
    if second == "is open":
        leave(world, txn, "second")
    assert (world.values("out"), world.values("other")) == ([] if second == "is empty" else [b"second"], [])


@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("cause", [ProducerFenced, TransactionTimedOut])
def test_a_block_that_sends_after_its_abort_ends_with_the_cause(world, cause, waits):
    txn = enter(world, "x", b"early", transaction_timeout_ms=5000)
    if cause is ProducerFenced:
        winner = enter(world, "x", node="second")
    world.wait(1 if cause is ProducerFenced else 7)

    async def finish():
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_exit(txn)
            sent = await txn.send("out", b"late")
            if waits:
                with pytest.raises(
                    TransactionAborted, match=r"once\('x'\).*another attempt.*5000 ms.*random"
                ):
                    await sent
                await sent

    with pytest.raises(cause, match=r"once/x.*(random time|slow work)"):
        world.run(finish(), "first")
    if cause is ProducerFenced:
        world.run(winner.send("out", b"winner"), "second")
        leave(world, winner, "second")
    else:
        assert remembered(world) == 0
        block(world, "x", b"winner")
    assert world.values("out") == [b"winner"]


def test_an_abort_names_its_possible_causes_if_the_coordinator_reports_none(world, monkeypatch):
    txn = enter(world, "x", b"early")
    enter(world, "x", node="second")
    world.wait(1)
    monkeypatch.setattr(EnlistRequest, "api", 255)
    world.run(txn.send("out", b"late"), "first")
    with pytest.raises(TransactionAborted, match=r"once\('x'\).*another attempt.*timeout_ms.*random"):
        leave(world, txn)


def test_a_fenced_attempt_gets_advice_for_blocks(world):
    txn = enter(world, "x", b"early")
    block(world, "x", b"winner")

    async def send(topic):
        await (await txn.send(topic, b"late"))

    with pytest.raises(ProducerFenced, match="Do not return as if"):
        world.run(send("other"), "first")
    with pytest.raises(ProducerFenced):
        leave(world, txn)
    for call in (txn.commit(), txn.abort(), send("out")):
        with pytest.raises(InvalidTransaction, match=r"has already ended.*new `with log.once"):
            world.run(call, "first")
    with pytest.raises(InvalidTransaction, match=r"call log\.once again"):
        world.run(txn.begin(), "first")


@pytest.mark.parametrize("has_sent", [True, False])
@pytest.mark.parametrize("is_once", [True, False])
def test_a_generator_that_is_closed_in_a_block_warns_of_its_records(world, caplog, is_once, has_sent):
    async def generate(txn):
        async with txn:
            if has_sent:
                await (await txn.send("out", b"a"))
            yield

    async def run():
        log = world.log_of("app")
        generator = generate(log.once("x") if is_once else log.producer(transactional_id="x").transaction())
        await anext(generator)
        await generator.aclose()

    world.run(run(), "app")
    assert world.values("out") == []
    assert len(caplog.records) == has_sent
    assert all(("'x'" in each and "GeneratorExit" in each and "yield" in each) for each in caplog.messages)


def test_a_fenced_attempt_neither_commits_nor_releases_the_id_of_its_successor(world):
    loser, empty = enter(world, "x", b"loser"), enter(world, "x", node="empty")
    winner = enter(world, "x", node="winner")
    leave(world, empty, "empty")
    world.run(winner.send("out", b"winner"), "winner")
    leave(world, winner, "winner")
    world.wait(1)
    with pytest.raises(ProducerFenced, match="another attempt has committed"):
        leave(world, loser)
    assert world.values("out") == [b"winner"]


def test_an_attempt_that_begins_before_the_markers_are_written_is_a_repeat(world, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(TransactionReplica, "_send", lambda *_: None)
        block(world, "x", b"a")
        assert world.run(world.log.describe_transaction("raftlog.once/x")).state == "prepare_commit"
        assert block(world, "x", b"b")
        with pytest.raises(InvalidTransaction, match="is final"):
            world.run(world.log.abort_transaction("raftlog.once/x"))
    world.cluster.kill_broker(0)
    world.cluster.start_broker(0)
    assert block(world, "x", b"c")
    assert world.values("out") == [b"a"]


@pytest.mark.parametrize("delay_ms", range(0, 12, 2))
def test_of_two_attempts_that_race_exactly_one_commits(world, delay_ms):
    first = enter(world, "x", b"first")

    async def commit():
        await asyncio.sleep(delay_ms / 1000)
        await first.__aexit__(None, None, None)

    committing = world.start(commit(), "first")
    is_repeat = block(world, "x", b"second")
    world.wait(1)
    assert isinstance(committing.exception(), ProducerFenced) != is_repeat
    assert world.values("out") == [b"first" if is_repeat else b"second"]


@pytest.mark.parametrize("is_patient", [True, False])
def test_a_commit_whose_response_is_lost_is_not_repeated(world, monkeypatch, is_patient):
    txn = enter(world, "x", b"a", delivery_timeout_ms=60_000 if is_patient else 2000)
    decide, lost = TransactionReplica._decide, []

    def lose_response(replica, name, decision, done):
        if is_patient:
            monkeypatch.undo()
        decide(replica, name, decision, lambda *response: lost.append(response))

    monkeypatch.setattr(TransactionReplica, "_decide", lose_response)
    if is_patient:
        leave(world, txn)
    else:
        with pytest.raises(CommitInDoubt, match="run the block again"):
            leave(world, txn)
    monkeypatch.undo()
    assert lost
    assert block(world, "x", b"b")
    assert world.values("out") == [b"a"]


def test_nothing_changes_a_committed_id(world):
    txn = enter(world, "x", b"a")
    world.run(txn.commit(), "first")
    with pytest.raises(InvalidTransaction, match="has already begun"):
        world.run(txn.begin(), "first")
    with pytest.raises(InvalidTransaction, match="is final"):
        world.run(world.log.abort_transaction("raftlog.once/x"))

    async def take_over():
        await world.log.producer(transactional_id="raftlog.once/x").__aenter__()

    with pytest.raises(ConfigError, match="reserved for"):
        world.run(take_over())
    world.run(world.log.delete_topic("out"))
    world.topics("out")
    world.loop.leap(2 * HOUR)  # An ordinary producer would renew its id by now.
    assert block(world, "x", b"b", topic="other")
    assert world.values("other") == []
    assert world.run(world.log.describe_transaction("raftlog.once/x")).state == "complete_commit"
    assert world.run(world.log.transactions()) == []


@pytest.mark.parametrize("cause", ["timeout", "operator"])
def test_an_aborted_attempt_learns_why_and_leaves_the_id_unused(world, cause):
    txn = enter(world, "x", b"slow", transaction_timeout_ms=5000)
    assert [each.transactional_id for each in world.run(world.log.open_transactions("out"))] == [
        "raftlog.once/x"
    ]
    if cause == "operator":
        world.run(world.log.abort_transaction("raftlog.once/x"))
    world.wait(6)
    with pytest.raises(
        TransactionTimedOut if cause == "timeout" else TransactionAborted, match=r"operator|5000"
    ):
        leave(world, txn)
    assert remembered(world) == 0
    assert not block(world, "x", b"again")
    assert world.values("out") == [b"again"]


def test_a_block_that_ends_while_transactions_are_listed_is_not_reported_as_hanging(world, monkeypatch):
    txn, listed = enter(world, "x", b"a"), type(world.log).transactions

    async def commit_first(log):
        await txn.commit()
        await asyncio.sleep(1)
        return await listed(log)

    monkeypatch.setattr(type(world.log), "transactions", commit_first)
    assert world.run(world.log.open_transactions("out")) == []


def test_an_id_is_remembered_for_a_day_in_which_the_cluster_runs(world):
    block(world, "x", b"a")
    world.wait(1)
    world.cluster.stop_broker(0)
    world.loop.leap(100 * HOUR)
    world.cluster.start_broker(0)
    assert block(world, "x", b"after the stop")
    world.loop.leap(23.9 * HOUR)
    block(world, "younger", b"y")
    world.wait(20)
    assert block(world, "x", b"just in time")
    world.loop.leap(0.1 * HOUR)
    world.wait(20)
    assert not block(world, "x", b"too late")
    assert block(world, "younger", b"z")
    assert world.values("out") == [b"a", b"y", b"too late"]


def test_an_abandoned_attempt_expires(world):
    enter(world, "x")
    world.loop.kill("first")
    assert remembered(world) == 1
    world.pass_days(23 / 24, step=23 * HOUR)
    assert remembered(world) == 1
    world.pass_days(2 / 24, step=2 * HOUR)
    with pytest.raises(UnknownTransactionalId):
        world.run(world.log.describe_transaction("raftlog.once/x"))
    assert remembered(world) == 0


@with_world(config={"once_id_expiry_ms": 1000})
def test_a_short_expiry_spares_an_attempt_for_its_timeout_and_is_then_named_as_the_cause(world):
    quick, slow = enter(world, "quick"), enter(world, "slow")
    world.wait(40)
    world.run(quick.send("out", b"quick"), "first")
    leave(world, quick)
    world.wait(40)
    world.run(slow.send("out", b"slow"), "first")
    with pytest.raises(ProducerFenced, match="once_id_expiry_ms"):
        leave(world, slow)
    assert world.values("out") == [b"quick"]


@pytest.mark.parametrize("is_cancelled_first", [False, True])
@pytest.mark.parametrize("advice", ["run the block again", "let the task fail"])
def test_the_advice_for_a_fenced_attempt_is_safe_with_a_backup_task(world, advice, is_cancelled_first):
    async def task(seconds):
        while True:
            try:
                async with world.log.once("x") as txn:
                    await asyncio.sleep(seconds)
                    await txn.send("out", b"result")
            except ProducerFenced as error:
                if advice == "let the task fail" or advice not in error.hint:
                    raise
                await asyncio.sleep(1.5 * seconds)
            else:
                return

    async def drive():
        """Take the first result, and cancel the other attempt. After a failure, start a new attempt."""
        attempts = [asyncio.create_task(task(2))]
        await asyncio.sleep(1)
        attempts.append(asyncio.create_task(task(20)))
        await asyncio.sleep(0.5)
        if is_cancelled_first:
            attempts[1].cancel()
        await asyncio.wait(attempts[:1])
        attempts[1].cancel()
        await asyncio.wait(attempts)
        if (error := attempts[0].exception()) is not None:
            assert advice == "let the task fail"
            assert advice in error.hint
            await task(2)

    world.run(drive())
    assert world.values("out") == [b"result"]


def test_a_restarted_coordinator_does_not_keep_the_bytes_of_its_snapshot(world):
    block(world, "x", b"a")
    world.wait(1)
    world.call(coordinator(world).save_state, "broker-0")
    world.wait(5)
    world.cluster.stop_broker(0)
    world.cluster.start_broker(0)
    assert block(world, "x", b"again")
    assert coordinator(world).log.snapshots
    assert coordinator(world).log.snapshot is None


@pytest.mark.slow
@with_world(brokers=3)
def test_ids_and_open_attempts_survive_a_change_of_leader_and_a_power_cut(world):
    block(world, "done", b"done")
    txn = enter(world, "open", b"open")
    leader = coordinator(world).host.broker_id
    world.cluster.kill_broker(leader)
    assert block(world, "done", b"again")
    leave(world, txn)
    world.cluster.start_broker(leader)
    for broker_id in range(3):
        world.cluster.cut_power(broker_id)
    world.cluster.start_all()
    assert block(world, "done", b"again")
    assert block(world, "open", b"again")
    assert world.values("out") == [b"done", b"open"]


@with_world(config={"once_ids_max": 5})
def test_health_warns_at_80_percent_and_a_full_cluster_rejects_only_new_ids(world):
    def kinds():
        return [each.kind for each in judge(world.run(world.log.describe_cluster()), []).problems]

    for number in range(4):
        assert kinds() == []
        block(world, f"id-{number}", b"%d" % number)
    assert kinds() == ["once"]
    enter(world, "last", b"abandoned")
    with pytest.raises(TooManyOnceIds, match="once_ids_max"):
        block(world, "beyond", b"beyond")
    assert block(world, "id-0", b"repeat")
    assert not block(world, "last", b"last")

    async def ordinary():
        async with world.log.producer(transactional_id="t") as producer, producer.transaction() as txn:
            await txn.send("out", b"ordinary")

    world.run(ordinary())
    world.pass_days(2)
    assert kinds() == []
    block(world, "beyond", b"beyond")
    assert world.values("out") == [b"0", b"1", b"2", b"3", b"last", b"ordinary", b"beyond"]


@with_world(config={"once_ids_max": 1})
@pytest.mark.parametrize("change", [{"once_ids_max": 2}, {"once_id_expiry_ms": 5000}])
def test_the_advice_for_a_full_cluster_works(world, change):
    block(world, "x", b"x")
    with pytest.raises(TooManyOnceIds, match=rf"(?=.*writes its records again).*{next(iter(change))}"):
        block(world, "y", b"y")
    world.cluster.stop_broker(0)
    world.cluster.config = world.cluster.config.model_copy(update=change)
    world.cluster.start_broker(0)
    world.wait(20)
    assert not block(world, "y", b"y")


@pytest.mark.slow
def test_blocks_share_producer_ids_so_that_partitions_do_not_fill_up(world):
    for number in range(30):
        block(world, f"empty-{number}")
        block(world, f"id-{number}", b"%d" % number)
    assert world.values("out") == [b"%d" % number for number in range(30)]
    (partition,) = [each for each in world.cluster.brokers[0].replicas if each.name == "out/0"]
    assert len(partition.machine.producers) <= 3


def test_a_block_cannot_consume_its_input(world):
    txn = enter(world, "x")
    for call in (txn.send_offsets(None), txn.finish()):
        with pytest.raises(ConfigError, match="a retry would read other input"):
            world.run(call, "first")


@pytest.mark.parametrize(
    ("once_id", "settings", "message"),
    [
        (7, {}, "a string or a UUID, got int"),
        (None, {}, "got NoneType"),
        (b"x", {}, "got bytes"),
        ("", {}, "1 to 987 characters, got 0"),
        pytest.param("x" * 988, {}, "got 988", id="long"),
        ("\ud800", {}, "(?i)utf-8|unicode"),
        ("x", {"transactional.id": "t"}, "takes no transactional_id"),
        ("x", {"semantics": "at-most-once"}, "needs acknowledgements"),
        ("x", {"lingr_ms": 0}, "linger_ms"),
    ],
)
def test_invalid_arguments_are_rejected(world, once_id, settings, message):
    with pytest.raises(ConfigError, match=message):
        block(world, once_id, b"a", **settings)


def test_any_text_and_a_uuid_are_ids(world):
    token = uuid.UUID(int=7)
    for once_id in ("é" * 987, "a b/\n\0", token):
        assert [block(world, once_id, b"a") for _ in range(2)] == [False, True]
    assert block(world, str(token), b"a")


@pytest.mark.usefixtures("close_clusters")
def test_a_restored_cluster_has_the_ids_of_exactly_the_records_that_it_has():
    def write(once_id):
        async def run(log):
            async with log.once(once_id) as txn:
                await txn.send("t", b"", key=once_id.encode())
            return txn.is_repeat

        return run

    site = Site(1)
    site.create("t", flush="archive")
    site.ask(write("1"))
    site.ask(lambda log: log.alter_topic("t", config={"flush": "commit"}))
    site.ask(write("2"))  # The archive has not got this one yet.
    site.cluster.close()
    heir = Site(2, store=site.store)
    heir.restore()
    assert heir.read("t")[0] == [1]
    assert [heir.ask(write(once_id)) for once_id in "12"] == [True, False]
    assert heir.read("t")[0] == [1, 2]


@pytest.mark.usefixtures("close_clusters")
def test_a_repeat_waits_until_the_commit_is_in_the_archive(monkeypatch):
    async def write(log):
        async with log.once("x", max_block_ms=20_000, delivery_timeout_ms=3000) as txn:
            await (await txn.send("t", b"", key=b"1"))
            monkeypatch.setattr(ArchiveWaiters, "saved", lambda *_: None)

    site = Site(1)
    site.create("t", flush="archive")
    with pytest.raises(CommitInDoubt):
        site.ask(write)
    with pytest.raises(RequestTimeout):
        site.ask(write)
    monkeypatch.undo()
    assert site.ask(lambda log: log.once("x").begin()).is_repeat


def test_the_blocking_interface(caplog):
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("out")
        with pytest.raises(KeyError), log.once("x") as txn:  # noqa: PT012
            txn.send("out", b"failed").result()
            raise KeyError
        offsets = []
        for _ in range(2):
            with log.once("x") as txn:
                sent = txn.send("out", b"a"), txn.send_batch("out", [b"b", b"c"])
                for call in (lambda: txn.send_offsets(None), txn.finish):
                    with pytest.raises(ConfigError, match="a retry would read other input"):
                        call()
            offsets.append((txn.is_repeat, sent[0].result().offset, sent[1].result()[0].base_offset))
            assert txn._producer.closed
        assert offsets == [(False, 2, 3), (True, -1, -1)]
        with pytest.raises(InvalidTransaction, match="has not begun"):
            log.once("y").send("out", b"outside a block")
        with log.consumer("out") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [b"a", b"b", b"c"]
    assert caplog.text.count("has committed before") == 1
    assert "was aborted" not in caplog.text


def test_a_generator_in_a_reference_cycle_warns_when_it_is_collected(caplog):
    def generate(cycle):
        with cluster.log.once("x") as txn:
            txn.send("out", b"a").result()
            yield

    with LocalCluster() as cluster:
        cluster.log.create_topic("out")
        cycle = []
        cycle.append(generate(cycle))
        next(cycle[0])
        del cycle
        gc.collect()
    assert caplog.text.count("log.once('x') was aborted") == 1


def test_blocking_blocks_that_fail_say_why(caplog):
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("out")
        for _ in range(2):  # The second block is a repeat, which loses nothing by its exit.
            with pytest.raises(SystemExit), log.once("x") as txn:  # noqa: PT012
                txn.send("out", b"buffered")
                sys.exit()
            with log.once("x") as txn:
                txn.send("out", b"x")
        assert caplog.text.count("log.once('x') was aborted and its records were discarded") == 1
        with pytest.raises(InvalidTransaction, match="is_repeat is not known yet"):
            _ = log.once("x").is_repeat
        with pytest.raises(ProducerFenced, match=r"'y'.*random time"), log.once("y") as txn:  # noqa: PT012
            txn.send("out", b"early").result()
            with log.once("y") as winner:
                winner.send("out", b"y")
            txn.send("out", b"late").result()
        for call in (txn.commit, lambda: txn.send("out", b"after")):
            with pytest.raises(InvalidTransaction, match="has already ended"):
                call()


# -- topics that are newer than the id -----------------------------------------------------------------------


@pytest.mark.parametrize("age", ["recent", pytest.param("packed and restarted", marks=pytest.mark.slow)])
def test_a_repeat_raises_if_its_topic_was_created_after_the_id_was_used(world, age):
    assert not block(world, "order-1", b"old")
    world.run(world.log.delete_topic("out"))
    world.topics("out")
    for number in range(5):  # Later ids must not hide how old the first one is.
        block(world, f"order-{number + 2}", b"", topic="other")
    if age != "recent":
        world.pass_days(2 / 24, step=HOUR)
        world.cluster.stop_broker(0)
        world.cluster.start_broker(0)

    with pytest.raises(ConfigError, match="had committed before topic 'out' was created"):
        block(world, "order-1", b"new", node="second run")
    assert block(world, "order-1", node="second run"), "a repeat that skips its sends succeeds"
    assert not block(world, "second-run/order-1", b"new", node="second run")
    assert world.values("out") == [b"new"]


def test_a_retry_may_send_other_values_although_other_topics_are_newer(world):
    world.topics("fresh")
    assert not block(world, "order-1", b"first", topic="fresh")
    world.topics("newer")
    block(world, "order-2", b"", topic="newer")
    assert block(world, "order-1", b"computed again", topic="fresh")
    assert world.values("fresh") == [b"first"]
