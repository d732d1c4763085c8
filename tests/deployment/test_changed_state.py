"""A deploy checks a pipeline's state before the old version stops, and says how the state continues."""

import asyncio

import pytest

from raftlog import EventTime, Output, agg, regroup
from raftlog.processing.growth.mover import Mover
from raftlog.windows import tumbling
from tests.deployment.program_kit import pipeline, stage

BY_SHOP = regroup("in", key="shop")
FIRST = {"n": agg.count(), "low": agg.min("x")}


def decode(value):
    return {"shop": "a", "x": int(value)}


def totals(aggregates=FIRST, size="1000d", source=BY_SHOP, **settings):
    window = tumbling(size, aggregates)
    return stage("g", window, source, event_time=EventTime("1s"), value_deserializer=decode, **settings)


@pytest.mark.slow
def test_state_that_cannot_continue_fails_before_the_old_version_stops(site):
    site.start_traffic()
    other = stage("other", sink="middle")
    assert site.deploy(pipeline(other, totals()))[0] == 0
    for changed, message in (
        (totals(size="1h"), "this pipeline has tumbling(size=3600000ms)"),
        (totals(size="1h", until="end"), "this pipeline has tumbling(size=3600000ms)"),
        (totals(source=regroup("in", key="x")), "cannot carry over"),
        (totals(source="in"), "cannot carry over"),
    ):
        code, output = site.deploy(pipeline(other, changed))
        assert code == 1
        assert message in output
        assert "rebuild it from a new output topic" in output
        assert "version 1 is still running" in output


@pytest.mark.slow
def test_a_deploy_and_its_rollback_name_the_aggregates(site):
    site.start_traffic()
    assert site.deploy(pipeline(totals())) == (0, "version 1 is running")
    changed = site.deploy(pipeline(totals({"records": agg.count(), "top": agg.max("x")})))
    low, top = 'low=min("x")', 'top=max("x")'
    for (code, output), added, dropped in ((changed, top, low), (site.rollback(), low, top)):
        assert code == 0
        assert f"will have null for {added}; group g: open windows drop {dropped}" in output
        assert output.endswith("unless you pass optional=True to the new aggregate")


@pytest.mark.slow
@pytest.mark.parametrize(("topics", "version"), [([None], 1), ([None, "middle"], 2)])
def test_a_failed_version_that_has_only_regrouped_is_rolled_back(site, topics, version):
    source = regroup("in", lambda _: [Output(b"1", b"a", topic) for topic in topics], value_deserializer=int)
    site.start_traffic()
    assert site.deploy(pipeline(totals(source=source)))[0] == 0
    code, output = site.deploy(pipeline(totals(FIRST | {"top": agg.max("y")}, source=source)))
    assert (code, site.kit.status().version) == (1, version)
    assert "'y' is missing" in output


@pytest.mark.slow
def test_a_deploy_shows_a_move_and_waits_longer_than_its_timeout_for_it(site, monkeypatch):
    async def move_slowly(mover, parent, move=Mover._move_entries):
        for _ in range(30):
            await asyncio.sleep(5)
            await move(mover, parent)

    site.start_traffic()
    assert site.deploy(pipeline(totals()))[0] == 0
    monkeypatch.setattr(Mover, "_move_entries", move_slowly)
    ticket = site.begin(pipeline(totals(source=regroup("in", key="shop", partitions=3))), timeout_s=30)
    site.loop.run_for(100)
    assert "version 2 is moving group g from 1 to 3 partitions" in site.kit.status().detail
    code, output = site._outcome(ticket)
    assert code == 0
    assert "group g grows from 1 to 3 partitions" in output
    assert site.rollback()[0] == 0


@pytest.mark.slow
def test_a_stage_that_cannot_grow_fails_before_the_old_version_stops(site):
    site.start_traffic()
    assert site.deploy(pipeline(totals(source=[BY_SHOP, "more"])))[0] == 0
    code, output = site.deploy(pipeline(totals(source=[regroup("in", key="shop", partitions=2), "more"])))
    assert code == 1
    assert "regroup that topic too" in output
    assert "version 1 is still running" in output
