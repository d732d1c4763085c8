"""The plan of a topic's restore names what does not return, with advice that works."""

import asyncio
import re

import pytest

from raftlog.archive.cuts import cut_name
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.restoring.restore_kit import create_topics, numbers, simulate, spoil, total, write


def test_a_processor_with_a_queue_and_a_schedule_do_not_prevent_the_restore():
    async def scenario(log, site):
        async def process():
            await log.process("in", "out", "keyed", lambda each: each.value, order="key", until="end").wait()

        await create_topics(log)
        await write(log, "in", [1, 2])
        await process()
        await write(log, "in", [3])
        await log.set_schedule("in", "nightly", b"1", cron="@daily")
        await log.delete_topic("in")
        *queues, schedule = (await log.restore_topic("in")).warnings
        assert "schedule 'nightly' does not return" in schedule
        offset = re.search(r"groups reset --create keyed in --to (\d+)", " ".join(queues))[1]
        await log.reset_offsets("keyed", "in", {("in", 0): int(offset)}, create=True)
        await process()
        assert await numbers(log, "out") == [1, 2, 3]

    simulate(scenario)


@pytest.mark.parametrize(
    ("name", "value", "warns"),
    [
        ("retention_bytes", 100, True),
        ("retention_bytes", 10**6, False),
        ("retention_ms", "1h", True),
        ("retention_ms", "7d", False),
    ],
)
def test_the_plan_warns_of_a_retention_that_deletes_the_records_again(name, value, warns):
    async def scenario(log, site):
        await log.create_topic("in", config={name: value})
        await write(log, "in", range(3))
        await log.mark_point("p")
        plan = await log.restore_topic("in", "p", new_name="copy", dry_run=True)
        assert [name in each for each in plan.warnings] == [True] * warns

    simulate(scenario)


@pytest.mark.slow
def test_the_plan_names_each_later_topic_with_records():
    async def scenario(log, site):
        for number in range(3):
            await log.create_topic("in")
            await write(log, "in", [number])
            await log.mark_point(f"p{number}")
            await log.delete_topic("in")
        found = []
        for warning in (await log.restore_topic("in", "p0")).warnings:
            point, name = re.search(r"--from (\d+) --as (\S+)", warning).groups()
            await log.restore_topic("in", point, new_name=name)
            found += await numbers(log, name)
        assert found == [1, 2]

    simulate(scenario)


@pytest.mark.slow
def test_a_named_point_rewinds_a_pipeline_long_after_its_source_was_restored():
    async def scenario(log, site):
        await create_topics(log)
        await write(log, "in", [1, 2])
        await total(log)
        await log.mark_point("good", keep="30d")
        await write(log, "in", [3])
        await total(log, spoil)
        origins = []
        for _ in range(2):
            await log.delete_topic("in")
            origins.append((await log.restore_topic("in")).cut)
        await asyncio.sleep(3 * KEPT_S)
        await log.rewind_group("sum", "good")
        assert await total(log) == [6]
        await log.unmark_point("good")
        await asyncio.sleep(KEPT_S)
        assert not any(site.bucket.has(cut_name(each)) for each in origins)

    with hurried(UPKEEP):
        simulate(scenario)
