"""Positions stay exact under concurrency: another task closes the consumer, another thread seeks, or the
first commit of a new group has to be repeated."""

import asyncio
from typing import Any

import pytest

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer import core
from raftlog.errors import RequestTimeout
from tests.client.group_kit import GROUP, TOPIC, GroupWorld
from tests.client.transaction_kit import OTHER
from tests.processing.workers.workers_kit import ProcessWorld


@pytest.mark.slow
def test_at_most_once_has_no_duplicates_if_another_task_closes_the_consumer() -> None:
    """Regression test: closing committed the current position, but the iterator kept returning the rest of
    the batch.
    """
    with GroupWorld(partitions=1) as world:
        world.produce(0, 200)
        settings: dict[str, Any] = {"group": GROUP, "semantics": "at-most-once"}

        async def first() -> list[int]:
            seen: list[int] = []
            enough = asyncio.Event()
            consumer = await world.log("one").consumer(TOPIC, **settings).__aenter__()

            async def iterate() -> None:
                async for record in consumer:
                    seen.append(int(record.value or b""))
                    if len(seen) == 10:
                        enough.set()
                    await asyncio.sleep(0.0001)

            task = asyncio.create_task(iterate())
            await enough.wait()
            await consumer.close()
            await task
            return seen

        async def second() -> list[int]:
            async with world.log("two").consumer(TOPIC, **settings) as consumer:
                return [int(record.value or b"") async for record in consumer.records(until="end")]

        one, two = world.run(first(), node="one"), world.run(second(), node="two")
        assert len(one) >= 10
        assert not set(one) & set(two)


@pytest.mark.slow
def test_on_revoked_can_commit_during_close() -> None:
    with GroupWorld(partitions=1) as world:
        world.produce(0, 10)

        async def work() -> None:
            async def save(partitions: list[Any]) -> None:
                await consumer.commit()

            log = world.log("one")
            consumer = log.consumer(TOPIC, group=GROUP, auto_commit=False, on_revoked=save)
            async with consumer:
                seen = 0
                while seen < 10:
                    seen += len(await consumer.poll(timeout=5))

        world.run(work(), node="one")
        assert world.offsets() == {0: 10}


def test_commit_in_a_signal_handler_excludes_the_records_of_the_interrupted_poll(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with GroupWorld(partitions=1) as world:
        world.produce(0, 10)
        world.produce(10, 20)

        async def work() -> None:
            async with world.log("one").consumer(TOPIC, group=GROUP, auto_commit=False) as consumer:
                seen = 0
                while seen < 10:
                    seen += len(await consumer.poll(timeout=5, max_records=10 - seen))
                await consumer.commit()
                decode = core.decode_batch

                def interrupted(*args: Any, **options: Any) -> Any:
                    assert not list(consumer._core.in_group.commit(None, 1.0)), (
                        "the poll has not returned its records, so nothing should be committed"
                    )
                    return decode(*args, **options)

                monkeypatch.setattr(core, "decode_batch", interrupted)
                while seen < 20:
                    seen += len(await consumer.poll(timeout=5))
                await consumer.commit()

        world.run(work(), node="one")
        assert world.offsets() == {0: 20}


@pytest.mark.quick_cases("committed")
@pytest.mark.parametrize("to", ["end", "committed"])
def test_seek_while_a_fetch_is_being_built_does_not_read_from_the_beginning(
    monkeypatch: pytest.MonkeyPatch, to: str
) -> None:
    """This race affects the blocking consumer, which seeks on one thread and fetches on another."""
    with GroupWorld(partitions=1) as world:
        world.produce(0, 10)

        async def work() -> list[Any]:
            async with world.log("one").consumer(TOPIC, group=GROUP) as consumer:
                seen = 0
                while seen < 10:
                    seen += len(await consumer.poll(timeout=5))
                await consumer.commit()
                core, route, jumps = consumer._core, ClusterClient.route, []

                def jump_now(client: ClusterClient, view: Any) -> Any:
                    found = route(client, view)
                    if client is core._cluster and view.topic == TOPIC and not jumps and found is not None:
                        jumps.append(view)
                        core.seek_to_end([]) if to == "end" else core.in_group.seek_to_committed([])
                    return found

                monkeypatch.setattr(ClusterClient, "route", jump_now)
                await consumer.seek((TOPIC, 0), 10)
                found = await consumer.poll(timeout=3)
                assert jumps
                return found

        assert world.run(work(), node="one") == []


@pytest.mark.slow
@pytest.mark.parametrize("semantics", ["at-least-once", "exactly-once"])
@pytest.mark.parametrize("dies", [False, True])
def test_group_that_starts_at_latest_skips_no_record(semantics: str, dies: bool) -> None:
    """Regression test: the group had committed nothing when its first batch was retried, so it skipped to the
    end again.
    """
    with ProcessWorld() as world:
        world.fill(10)
        failed: list[bool] = []

        def step(name: str) -> None:
            if name == "transformed" and not failed:
                failed.append(True)
                if dies:
                    world.loop.kill("w")
                raise RequestTimeout("as if the write had failed")

        settings: dict[str, Any] = {"consumer": {"auto_offset_reset": "latest"}, "semantics": semantics}
        world.start("w", **settings, on_step=step)
        world.loop.run_for(3.0)
        world.fill(12)
        world.loop.run_for(1.0)
        assert failed
        if dies:
            world.start("successor", **settings)
        world.loop.run_for(20.0)
        assert sorted(int(bytes(record.value)[1:-1]) for record in world.records(OTHER)) == [*range(12)]


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0.0, 0.002, 0.005, 0.01])
def test_initial_offset_commit_does_not_overwrite_the_users_commit(delay: float) -> None:
    with GroupWorld(partitions=1) as world:
        world.produce(0, 10)

        async def work() -> list[int]:
            async def came(partitions: list[Any]) -> None:
                await asyncio.sleep(delay)
                await consumer.commit({(TOPIC, 0): 5})
                await consumer.seek_to_committed()

            log = world.log("one")
            settings: dict[str, Any] = {"auto_commit": False, "auto_offset_reset": "latest"}
            consumer = log.consumer(TOPIC, group=GROUP, on_assigned=came, **settings)
            async with consumer:
                return [int(record.value or b"") for _ in range(4) for record in await consumer.poll(1.0)]

        assert world.run(work(), node="one") == [5, 6, 7, 8, 9]
        assert world.offsets() == {0: 5}


@pytest.mark.slow
def test_a_group_that_begins_at_the_end_reads_new_partitions_from_their_beginning() -> None:
    """Regression test: the group discovered the new partitions only after records had been written to
    them.
    """
    with GroupWorld(partitions=1) as world:
        world.produce(0, 10)

        async def work() -> list[int]:
            log = world.log("one")
            async with log.consumer(TOPIC, group=GROUP, auto_offset_reset="latest") as consumer:
                assert await consumer.poll(timeout=3) == []
                await log.add_partitions(TOPIC, 1, allow_key_reorder=True)
                async with log.producer() as producer:
                    for number in range(10, 20):
                        await producer.send(TOPIC, b"%d" % number, partition=1)
                seen: list[int] = []
                while len(seen) < 10:
                    seen += [int(record.value or b"") for record in await consumer.poll(timeout=5)]
                return seen

        assert world.run(work(), node="one") == [*range(10, 20)]
