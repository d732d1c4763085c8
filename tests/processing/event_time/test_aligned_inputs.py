"""In a replay, a join's input waits for a regrouped one that is far behind, but only while that advances."""

import json
from dataclasses import replace

import msgspec
import pytest

from raftlog import EventTime, aio, joins, regroup
from raftlog.client.admin.health import groups
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.stateful_stage.peers import ADVANCING_S
from raftlog.processing.stored_state.layout import PROGRESS_KEY
from tests.client.admin.health_kit import found_by
from tests.processing.stateful_stage.state_kit import StateWorld

pytestmark = pytest.mark.slow

MINUTE, MINUTES, BATCH = 60_000, 150, 10
YEAR = 365 * 24 * 60 * MINUTE
CLICKS = regroup("in", name="clicks")
INTERVAL = joins.interval(lambda click, sale: b"match", before=0, after=0)
AS_OF = joins.as_of(lambda click, sale: b"match")


class Join(StateWorld):
    """Joins clicks with sales. The first stage regroups 20 clicks a second, and the others have no limit."""

    def __init__(self, sources=(CLICKS, "sales"), join=INTERVAL, idle=None):
        super().__init__()
        self.loop.lift_limits()
        self.ask(lambda log: log.create_topic("sales", 1))
        settings = {"event_time": EventTime(0, idle=idle), "batch_records": BATCH}
        self.stages = plan_stages(list(sources), "out", "g", join, None, settings)

    def fill(self, topic, minutes=range(MINUTES)):
        self.write([(b"k", b"", minute * MINUTE) for minute in minutes], topic)

    def launch(self, *stages):
        for stage in stages or range(len(self.stages)):
            self.loop.run_as(f"stage-{stage}", self._run_stage(stage))

    async def _run_stage(self, stage):
        work, function = self.stages[stage]
        if stage == 0:
            work = replace(work, config=work.config.model_copy(update={"rate_limit": 20}))
        await aio.Processing(self.log(f"stage-{stage}")._connected(), work, function, source_for).wait()

    def progress(self):
        return [json.loads(each.value) for each in self.records("g.state") if each.key == PROGRESS_KEY]

    def most_buffered(self):
        """Return the most minutes by which a committed record was ahead of the join's watermark."""
        return max(
            source["newest"] // MINUTE - max(each["watermark"], 0) // MINUTE
            for each in self.progress()
            for source in each["inputs"].values()
        )

    def sales_read(self):
        return self.progress()[-1]["inputs"]["sales"]["offset"]


@pytest.mark.parametrize(
    "sources",
    [(CLICKS, "sales"), ("sales", CLICKS), (CLICKS, "in"), (CLICKS, regroup("in", name="again"))],
    ids=["left", "right", "self-join", "both regrouped"],
)
def test_the_faster_input_does_not_run_ahead(sources):
    with Join(sources) as world:
        world.fill("in")
        world.fill("sales")
        world.launch()
        world.loop.run_for(MINUTES / 20 + 5)
        assert len(world.records()) == MINUTES
        assert world.most_buffered() <= 4 * BATCH  # without waiting, all 150 minutes


def test_a_stream_waits_for_a_regrouped_table_and_continues_once_that_is_idle():
    with Join(("sales", CLICKS), AS_OF, idle="2s") as world:
        world.fill("in", range(60))
        world.fill("sales")
        world.launch()
        world.loop.run_for(10)
        assert len(world.records()) == MINUTES


@pytest.mark.parametrize("wrong", [[0], [0, 0], [YEAR], [YEAR, YEAR]], ids=str)
def test_outliers_in_the_waiting_input_make_no_other_record_late(wrong):
    with Join() as world:
        world.fill("in")
        world.fill("sales", range(58))
        world.write([(b"wrong", b"", at) for at in wrong], "sales")
        world.fill("sales", range(58, MINUTES))
        world.launch()
        world.loop.run_for(MINUTES / 20 + 5)
        assert len(world.records()) == MINUTES
        assert len(world.records("g.late")) == wrong.count(0)


@pytest.mark.parametrize("trouble", ["is killed", "has no more records", "never has a record"])
def test_nothing_waits_for_a_stage_that_stands_still(trouble):
    with Join() as world:
        world.fill("in", range({"is killed": MINUTES, "has no more records": 20}.get(trouble, 0)))
        world.fill("sales")
        world.launch()
        world.loop.run_for(3)
        if trouble == "is killed":
            world.loop.kill("stage-0")
        world.loop.run_for(5)
        assert world.sales_read() < MINUTES / 2
        watermarks = world.ask(lambda log: log.describe_group("g")).processor.event_time.watermarks
        assert watermarks[0].waiting_for == "in[0] to catch up"
        world.loop.run_for(ADVANCING_S - 2)
        assert world.sales_read() == MINUTES


def test_health_advises_more_workers_for_the_stage_that_the_join_waits_for(monkeypatch):
    monkeypatch.setattr(groups, "BACKLOG_MAX_S", 1)
    with Join((CLICKS, regroup("sales"))) as world:
        world.fill("in", range(5 * MINUTES))
        world.fill("sales", range(5 * MINUTES))
        world.launch()
        world.loop.run_for(10)
        names = [work.group for work, _ in world.stages]
        for _ in range(4):  # The worker reports its status every five seconds.
            world.loop.run_for(5)
            stages = [world.ask(lambda log, name=name: log.describe_group(name)) for name in names]
            for rule in (groups.backlogs, groups.lagging_groups):
                (problem,) = found_by(rule, groups=stages, lag_max=BATCH)
                assert "waits for in[0] to catch up, so add workers to the stage that reads" in problem.do


def test_health_does_not_tell_a_processor_to_commit():
    with Join() as world:
        world.fill("in", range(MINUTES))
        world.fill("sales")
        world.launch()
        world.loop.run_for(1)
        group = world.ask(lambda log: log.describe_group("g"))
    offsets = [msgspec.structs.replace(each, committed=None, lag=5000) for each in group.offsets]
    for processor in (group.processor, None):
        fresh = msgspec.structs.replace(group, offsets=offsets, processor=processor)
        (problem,) = found_by(groups.lagging_groups, groups=[fresh], lag_max=1)
        assert ("commit their offsets" in problem.do) == (processor is None)


@pytest.mark.parametrize("kind", ["live", "few"])
def test_live_records_and_a_few_old_ones_do_not_wait(kind):
    with Join() as world:
        now = world.loop.wall_ms() // MINUTE
        minutes = [now - 1] * 100 if kind == "live" else range(10_000, 10_000 + BATCH)
        world.fill("in")
        world.launch()
        world.loop.run_for(2)
        for some in (minutes[:2], minutes[2:]):
            world.fill("sales", some)
            world.loop.run_for(2)
        assert world.sales_read() == len(minutes)
