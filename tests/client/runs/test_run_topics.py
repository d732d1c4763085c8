"""Tests the topics that store the results of runs: their ownership, their expiry, and results written by
earlier releases.
"""

import asyncio
import zlib
from collections.abc import Iterator

import pytest

import raftlog
from raftlog.client.runs import topics
from raftlog.client.runs.topics import topic_of
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError, PermissionDenied, ProducerFenced
from raftlog.testing import LocalCluster
from tests.client.runs.run_kit import RunWorld

MINUTE_MS = 60_000


@pytest.fixture
def world() -> Iterator[RunWorld]:
    with RunWorld(brokers=1) as world:
        yield world


def program(world, name, *steps, result="new", **options):
    """Open a run, execute these steps, and return their results."""

    async def driver():
        async with world.log() as log, log.run(name, **options) as run:
            return [await run.step(step, lambda: result) for step in steps]

    return world.run(driver())


def run_topics(world):
    async def names():
        async with world.log() as log:
            return [name for name in await log.topics() if name.startswith(topics.PREFIX)]

    return world.run(names())


def test_results_of_different_users_are_separate() -> None:
    with LocalCluster(brokers=1, users={"ann": "a", "bob": "b"}) as cluster:
        for user in ("ann", "bob"):
            operations = ["create", "read", "write", "delete"]
            cluster.log.allow(user, operations, "topic", f"raftlog.runs.{user}-", prefix=True)
            cluster.log.allow(user, "write", "transactional-id", f"raftlog.runs/{user}-", prefix=True)
        with (
            raftlog.connect(servers=cluster.servers, user="ann", password="a") as ann,
            raftlog.connect(servers=cluster.servers, user="bob", password="b") as bob,
        ):
            with ann.run("ann-nightly") as run:
                run.step("find", lambda: "ann's")
            with bob.run("bob-nightly") as run:
                run.step("find", lambda: "bob's")
            assert bob.topics() == ["raftlog.runs.bob-nightly"]
            with pytest.raises(PermissionDenied, match="a run needs the create, read, write and delete"):
                bob.run("ann-nightly")
            with pytest.raises(PermissionDenied), bob.consumer("raftlog.runs.ann-nightly") as consumer:
                consumer.poll(10.0)
            with pytest.raises(PermissionDenied), bob.producer() as producer:
                producer.send("raftlog.runs.ann-nightly", b'"other"', b"find").result()
            cluster.log.deny("ann", "create", "topic", "raftlog.runs.", prefix=True)
            # The run's topic already exists, so Ann needs no permission to create it.
            with ann.run("ann-nightly") as run:
                assert run.step("find", lambda: "again") == "ann's"
                run.forget()
            assert ann.topics() == []


@pytest.mark.slow
def test_expired_run_is_deleted_with_its_topic(world) -> None:
    program(world, "old", "load", result="old", retention_ms=MINUTE_MS)
    program(world, "stays", "load", result="old", retention_ms=None)
    program(world, "young", "load", result="old")
    world.loop.run_for(200.0)
    assert world.read(topic_of("old")) == []
    program(world, "next", "load")
    assert run_topics(world) == [topic_of(name) for name in ("next", "stays", "young")]
    assert [program(world, name, "load") for name in ("old", "stays", "young")] == [["new"], ["old"], ["old"]]


@pytest.mark.slow
def test_results_are_kept_while_the_run_is_used_and_then_expire_together(world) -> None:
    async def long():
        async with world.log("killed") as log, log.run("long", retention_ms=MINUTE_MS) as run:
            await run.step("first", lambda: "old")
            await run.step("slow", asyncio.sleep, 200.0, "old")

    task = world.loop.run_as("killed", long())
    world.loop.run_for(190.0)
    assert not task.done()
    world.loop.kill("killed")
    for _ in range(3):
        world.loop.run_for(50.0)
        assert program(world, "long", "first", "second", result="newer") == ["old", "newer"]

    # Delete the oldest records, as retention does when later results are in a newer segment.
    async def behead():
        async with world.log() as log:
            start = (await log.describe_topic(topic_of("long"))).partitions[0].start_offset
            await log.delete_records(topic_of("long"), {(topic_of("long"), 0): start + 2})

    world.run(behead())
    assert world.read(topic_of("long")) == [b'"newer"']
    assert program(world, "long", "first", "second") == ["new", "new"]
    assert program(world, "long", "first", result="newest") == ["new"]


@pytest.mark.slow
def test_a_late_deletion_spares_the_next_topic_of_the_run(world) -> None:
    program(world, "again", "load", result="old", retention_ms=MINUTE_MS)
    world.loop.run_for(200.0)

    async def driver():
        async with world.log() as sweeper, world.log() as log:
            cluster = sweeper._connected()
            spent = await cluster.topic(topic_of("again"), timeout=10.0)
            async with log.run("again") as run:
                await run.step("load", lambda: "second")
            await topics.delete(cluster, spent)

    world.run(driver())
    assert program(world, "again", "load") == ["second"]


def test_fenced_program_does_not_delete_the_run(world) -> None:
    async def driver():
        async with world.log() as log, log.run("shared"), log.run("shared") as newer:
            await newer.step("load", lambda: "newer")

    world.run(driver())
    assert program(world, "shared", "load") == ["newer"]


@pytest.mark.slow
def test_program_with_an_expired_transactional_id_does_not_overwrite_a_later_one() -> None:
    with RunWorld(brokers=1, config=BrokerConfig(transactional_id_expiry_ms=10_000)) as world:

        async def driver():
            async with world.log() as log, log.run("shared") as older:
                async with log.run("shared") as newer:
                    await newer.step("load", lambda: "newer")
                with pytest.raises(ProducerFenced):
                    await older.step("load", asyncio.sleep, 200.0)

        world.run(driver(), seconds=400.0)
        assert program(world, "shared", "load") == ["newer"]


@pytest.mark.slow
def test_the_topic_of_an_open_run_is_deleted(world) -> None:
    async def driver():
        async with world.log() as log, log.run("open") as run, world.log() as other:
            await run.step("first", lambda: "old")
            await other.delete_topic(topic_of("open"))
            await run.step("second", lambda: "old")

    world.run(driver())
    assert program(world, "open", "first", "second") == ["old", "old"]


@pytest.mark.slow
def test_a_run_has_only_its_own_results_and_each_once(world) -> None:
    async def many():
        async with world.log() as log, log.run("many") as run:
            await asyncio.gather(*(run.step(f"step {each}", lambda each=each: each) for each in range(3_000)))
            await run.forget(*run.finished[2:])
            return (await log.describe_topic(topic_of("many"))).partitions[0].end_offset

    assert world.run(many()) < 6_020, "steps that finish together should share a transaction"
    program(world, "other", "step 0")
    assert program(world, "many", "step 1", "step 2") == [1, "new"]
    assert world.read(topic_of("many"))[1:] == [b"0", b"1", b'"new"']


@pytest.mark.parametrize("retention_ms", [0, 59_999, 1e9, True, 2**63])
def test_invalid_retention_is_rejected(world, retention_ms) -> None:
    with pytest.raises(ConfigError, match=r"retention_ms must be|retention_ms="):
        program(world, "any", retention_ms=retention_ms)


def test_runs_stored_in_the_legacy_shared_topic_are_resumed(world) -> None:
    """These records have the format that ``log.run`` wrote when all runs shared one topic."""
    records = [
        (b'["nightly","load"]', b'{"rows":2}', ()),
        (b'["nightly","forgotten"]', b"1", ()),
        (b'["other","load"]', b"7", ()),
        (b'["nightly","nothing"]', b"", (("result", b"none"),)),
        (b'["nightly","image"]', b"\x89PNG", (("result", b"bytes"),)),
        (b'["nightly","forgotten"]', None, ()),
        (b'["nightly",[]]', b"?", ()),
        (b"x", b"?", ()),
    ]
    partition = zlib.crc32(b"nightly") % 8

    async def earlier():
        async with world.log() as log:
            await log.create_topic("raftlog.runs", 8, config={"cleanup_policy": "compact"})
            async with log.producer(transactional_id="raftlog.runs/nightly") as producer:
                for key, value, headers in records:
                    async with producer.transaction() as txn:
                        await txn.send("raftlog.runs", value, key, headers, partition=partition)
                txn = await producer.transaction().begin()
                await (await txn.send("raftlog.runs", b"1", b'["nightly","late"]', partition=partition))
                async with log.run("nightly") as run:
                    assert run.finished == ("load", "nothing", "image")
                with pytest.raises(ProducerFenced):
                    await txn.commit()

    async def forget():
        async with world.log() as log, log.run("nightly") as run:
            await run.forget()

    world.run(earlier())
    steps = ("load", "nothing", "image", "forgotten")
    assert program(world, "nightly", *steps) == [{"rows": 2}, None, b"\x89PNG", "new"]
    world.run(forget())
    assert run_topics(world) == []
    assert program(world, "nightly", "load") == ["new"], (
        "forgotten results should not be imported from the shared topic again"
    )
