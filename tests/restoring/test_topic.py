"""A deleted topic comes back with its committed records, its settings and the positions of its readers."""

import asyncio
import random
import re
from itertools import count

import pytest

import raftlog
from raftlog.archive.points import last_point_with
from raftlog.archive.topics import ArchivedTopics
from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.client.admin.health.topics import incomplete_topics
from raftlog.errors import (
    ConfigError,
    DamagedData,
    DataNotFound,
    InvalidTopic,
    RaftlogError,
    StateMismatch,
    TopicExists,
)
from raftlog.restoring import copies
from tests.broker.archiving.archive_kit import Site
from tests.client.admin.health_kit import found_by
from tests.restoring.restore_kit import (
    create_topics,
    is_killed_before,
    numbers,
    records,
    simulate,
    total,
    write,
)


async def copy(log):
    await log.process("in", "out", "copy", lambda record: record.value, until="end").wait()


def contents(found):
    return [(each.partition, each.timestamp_ms, each.key, each.value, each.headers) for each in found]


async def fill(log, config, seed=0):
    """Write committed and aborted batches to "in", until volumes hold most of them."""
    rng = random.Random(seed)
    await log.create_topic("in", 2, config={"segment_bytes": 64 << 10} | config)
    async with log.producer(transactional_id="t") as producer:
        for number in range(40):
            transaction = await producer.transaction().begin()
            for _ in range(20):
                value = rng.randbytes(1000) + bytes(300) if rng.random() < 0.9 else None
                key, at = b"%d" % rng.randrange(200), rng.randrange(10**6)
                await producer.send("in", value, key, headers=[("h", key)], timestamp_ms=at)
            await producer.flush()
            await (transaction.abort() if number % 5 == 3 else transaction.commit())
    await asyncio.sleep(60)


@pytest.mark.slow
@pytest.mark.parametrize(
    "config",
    [{}, {"cleanup_policy": "compact,delete"}, {"message_timestamp_type": "LogAppendTime"}],
    ids=["plain", "compacted", "append-time"],
)
def test_records_settings_and_positions_return(config, monkeypatch):
    monkeypatch.setattr(copies, "_REQUEST_BYTES", 30_000)
    monkeypatch.setattr("raftlog.archive.topics.PART_BYTES", 12_000)

    async def scenario(log, site):
        await fill(log, config)
        await log.delete_records("in", {("in", 0): (await records(log, "in"))[5].offset})
        settings = await log.alter_topic("in", {"max_message_bytes": 2048})
        before = await records(log, "in")
        positions = {f"g{at}": at for at in range(0, len(before), 37)}
        for group, at in positions.items():
            await log.commit_offsets(group, {("in", before[at].partition): (before[at].offset, "note")})
        await log.delete_topic("in")
        archived = await ArchivedTopics.read(site.bucket, (await last_point_with(site.bucket, "in"))[1])
        assert (await archived.partition(archived.topic("in"), 0, "read_committed")).volumes
        assert await is_killed_before(10, log.restore_topic("in"))
        assert 0 < sum(each.records for each in (await log.describe_topic("in")).partitions) < len(before)
        progress = []
        result = await log.restore_topic("in", on_progress=lambda *each: progress.append(each))
        assert result.is_resumed
        assert progress[-1] == (len(before), len(before))
        after = await records(log, "in")
        assert contents(after) == contents(before)
        assert (await log.describe_topic("in")).config == settings
        for group, at in positions.items():
            (row,) = [
                each for each in (await log.describe_group(group)).offsets if each.committed is not None
            ]
            assert (row.committed, row.metadata) == (after[at].offset, "note")

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_copy_outlasts_the_loss_of_a_leader_and_an_outage_of_the_store(seed, monkeypatch):
    monkeypatch.setattr(copies, "_REQUEST_BYTES", 30_000)

    async def scenario(log, site):
        def strike(copied, everything):
            if copied > everything // 4 and len(site.cluster.brokers) == 3:
                site.cluster.kill_broker(log._cluster.cache.topics["in"].partitions[0].leader)
                site.store.is_away = True
                asyncio.get_running_loop().call_later(20, setattr, site.store, "is_away", False)

        await fill(log, {}, seed)
        before = await records(log, "in")
        await log.delete_topic("in")
        await log.restore_topic("in", on_progress=strike)
        assert len(site.cluster.brokers) == 2
        assert contents(await records(log, "in")) == contents(before)

    simulate(scenario, brokers=3, seed=seed)


@pytest.mark.slow
def test_a_damaged_volume_leaves_the_topic_closed():
    async def scenario(log, site):
        await fill(log, {})
        await log.delete_topic("in")
        name = min(each for each in site.store.objects if each.endswith(".vol"))
        site.flip(name.removeprefix(site.path("")), 2000)
        with pytest.raises(DamagedData):
            await log.restore_topic("in")
        assert (await log.describe_topic("in")).restoring

    simulate(scenario)


async def send_offset(log, transaction, group, offset):
    async with log.consumer("in", group=group, auto_commit=False) as consumer:
        await consumer.poll(5)
        await consumer.seek(("in", 0), offset)
        await transaction.send_offsets(consumer)


def test_transactions_without_markers_get_their_outcome_from_the_cut():
    async def scenario(log, site):
        await log.create_topic("in")
        async with (
            log.producer(transactional_id="a") as slow,
            log.producer(transactional_id="b") as quick,
            slow.transaction() as undecided,
        ):
            await (await slow.send("in", b"1"))
            await send_offset(log, undecided, "undecided", 1)
            await write(log, "in", [2])
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(TransactionMarkers, "write", lambda *_: None)
                async with quick.transaction() as decided:
                    await quick.send("in", b"3")
                    await send_offset(log, decided, "decided", 2)
                await log.mark_point("p")
                assert (
                    len(site.cluster.brokers[0].replicas.partition(site.topic_id("in"), 0).machine.open) >= 2
                )
        await log.delete_topic("in")
        assert (await log.restore_topic("in", "p")).groups == {"decided": {0: 1}}
        assert await numbers(log, "in") == [2, 3]

    simulate(scenario)


def test_clients_wait_for_an_incomplete_topic():
    async def scenario(log, site):
        await log.create_topic("in")
        await write(log, "in", [1, 2, 3])
        await log.commit_offsets("g", {("in", 0): 2})
        await log.delete_topic("in")
        assert await is_killed_before(4, log.restore_topic("in"))
        image = site.cluster.brokers[0].image
        assert image.restore(image.snapshot()).is_restoring(site.topic_id("in"))
        (remedy,) = (each.do for each in found_by(incomplete_topics, topics=[await log.describe_topic("in")]))
        assert "raftlog topics restore in --from" in remedy
        await log.mark_point("meanwhile")
        with pytest.raises(DataNotFound, match="incomplete"):
            await log.restore_topic("in", "meanwhile", new_name="copy")
        with pytest.raises(RaftlogError, match="incomplete until its restore"):
            await numbers(log, "in")
        async with log.consumer("in", group="g") as consumer, log.producer() as producer:
            delivery = await producer.send("in", b"4")
            assert not await consumer.poll(5)
            assert (await log.describe_group("g")).members
            await log.restore_topic("in")
            await delivery
            assert [int(each.value) async for each in consumer.records(until="end")] == [2, 3, 4]

    simulate(scenario)


@pytest.mark.slow
def test_a_restore_that_is_killed_at_any_step_is_finished_by_the_next():
    async def scenario(log, site):
        await create_topics(log, 2)
        await write(log, "in", [1])
        await total(log)
        for step in count():
            await write(log, "in", [1])
            await log.delete_topic("in")
            if is_killed := await is_killed_before(step, log.restore_topic("in")):
                assert not (await log.restore_topic("in")).to_rewind
            assert await total(log) == [step + 2]
            assert not (await log.describe_points()).marks
            if not is_killed:
                break
        assert step > 7

    simulate(scenario)


def test_a_pipeline_that_has_moved_since_the_point_must_be_rewound():
    async def scenario(log, site):
        await create_topics(log)
        await write(log, "in", [1, 2])
        await total(log)
        await write(log, "in", [4])
        point = await log.mark_point("p")
        await write(log, "in", [8])
        await total(log)
        assert not (await log.restore_topic("in", "p", new_name="copy")).groups
        assert {each.topic for each in (await log.describe_group("sum")).offsets} == {"in"}
        await log.delete_topic("in")
        result = await log.restore_topic("in", "p")
        assert result.to_rewind == ["sum"]
        assert f"groups rewind sum --to-point {point.cut}" in result.warnings[0]
        assert "a table that appends then has them twice" in result.warnings[0]
        with pytest.raises(StateMismatch, match="--to-point"):
            await total(log)
        assert "undone only after" in (await log.rewind_group("sum", "p")).warnings[0]
        assert await total(log) == [7]

    simulate(scenario)


@pytest.mark.slow
def test_a_processor_without_state_writes_no_output_twice():
    async def scenario(log, site):
        await create_topics(log)
        await write(log, "in", [1])
        await copy(log)
        await write(log, "in", [2])
        await log.mark_point("p")
        await write(log, "in", [3])
        await copy(log)
        await log.delete_topic("in")
        assert "--to-point" in (await log.restore_topic("in", "p")).warnings[0]
        await write(log, "in", [4])
        await copy(log)
        assert await numbers(log, "out") == [1, 2, 3, 4]

    simulate(scenario)


@pytest.mark.slow
def test_a_join_keeps_buffered_records_whose_offsets_are_used_again():
    async def scenario(log, site):
        async def join(until):
            pairs = raftlog.joins.interval(lambda left, right: left.value, before="1h", after="1h")
            await log.process(
                ["in", "right"], "out", "j", pairs, event_time=raftlog.EventTime("1h"), until=until
            ).wait()

        await create_topics(log)
        await log.create_topic("right")
        await write(log, "in", [1, 2], timestamp_ms=5)
        await write(log, "right", [0, 0], timestamp_ms=5, key=b"other")
        await join("end")
        for change in (log.delete_topic, log.restore_topic):
            await change("in")
            await change("right")
        await write(log, "in", [3], timestamp_ms=5)
        await write(log, "right", [0], timestamp_ms=6)
        await join("drain")
        assert await numbers(log, "out") == [1, 2, 3]

    simulate(scenario)


@pytest.mark.slow
def test_the_default_point_is_the_last_complete_one_before_the_deletion():
    async def scenario(log, site):
        await log.create_topic("in")
        await write(log, "in", [1])
        await log.delete_topic("in")
        assert await is_killed_before(3, log.restore_topic("in"))
        await log.delete_topic("in")
        await log.create_topic("in")
        await log.mark_point("recreated")
        with pytest.raises(TopicExists, match="--as"):
            await log.restore_topic("in")
        with pytest.raises(ConfigError, match=r"point \d+ has a deleted topic"):
            await log.restore_topic("in", new_name="old")
        await log.delete_topic("in")
        (warning,) = (await log.restore_topic("in", dry_run=True)).warnings
        await log.restore_topic("in", re.search(r"--from (\d+)", warning)[1])
        assert await numbers(log, "in") == [1]

    simulate(scenario)


def test_topics_that_cannot_be_restored_alone_are_rejected():
    async def scenario(log, site):
        await create_topics(log)
        await write(log, "in", [1])
        await total(log)
        async with log.queue("out") as queue:
            await queue.create()
        for topic, reason in (("out", "task queue"), ("sum.state", "groups rewind sum --to-point.*twice")):
            await log.delete_topic(topic)
            with pytest.raises(ConfigError, match=reason):
                await log.restore_topic(topic)
        with pytest.raises((InvalidTopic, DataNotFound)):
            await log.restore_topic("__groups", new_name="groups")
        with pytest.raises(DataNotFound):
            await log.restore_topic("never")
        assert not {"out", "sum.state"} & set(await log.topics())

    simulate(scenario)


@pytest.mark.slow
def test_a_processor_keeps_what_it_has_read_in_a_copy_that_was_deleted_again():
    async def scenario(log, site):
        await create_topics(log)
        await write(log, "in", [1])
        await copy(log)
        for number in (2, 3):
            await write(log, "in", [number])
            await log.mark_point(f"p{number}")
        for point, is_read in (("p2", False), ("p2", True), ("p2", True), ("p3", True)):
            await log.delete_topic("in")
            await log.restore_topic("in", point)
            if is_read:
                await copy(log)
        assert await numbers(log, "out") == [1, 2, 3]

    simulate(scenario)


@pytest.mark.slow
def test_the_restore_of_a_sink_names_the_writer_whose_outputs_are_missing():
    async def scenario(log, site):
        await create_topics(log)
        for number in (1, 2):
            await write(log, "in", [number])
            await copy(log)
            await log.mark_point(f"p{number}")
        assert (await log.rewind_group("copy", "p1", dry_run=True)).outputs
        await log.delete_topic("out")
        assert not (await log.restore_topic("out", dry_run=True)).warnings
        warning = (await log.restore_topic("out", "p1")).warnings[0]
        assert "groups rewind copy --to-point" in warning
        assert "a table that appends then has them twice" in warning
        assert not (await log.rewind_group("copy", "p1")).outputs
        await copy(log)
        assert await numbers(log, "out") == [1, 2]

    simulate(scenario)


@pytest.mark.slow
def test_present_offsets_do_not_apply_to_an_abandoned_point():
    async def before(log):
        await create_topics(log)
        for number in (1, 2):
            await write(log, "in", [number])
            await total(log)
            await log.mark_point(f"p{number}")
        return (await log.find_point("p1")).cut

    async def after(log):
        await write(log, "in", [100])
        await copy(log)
        with pytest.raises(ConfigError, match="abandoned"):
            await log.rewind_group("sum", "p2")
        await log.delete_topic("in")
        result = await log.restore_topic("in", "p2")
        assert (result.groups, result.to_rewind) == ({}, ["sum"])
        assert "abandoned" in result.warnings[0]
        await log.rewind_group("sum", "p2")
        await write(log, "in", [4])
        assert await total(log) == [7]

    site = Site(1)
    try:
        site.save()
        cut = site.ask(before)
        site = site.next()
        site.restore(cut)
        site.ask(after)
    finally:
        site.cluster.close()
