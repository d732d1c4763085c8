"""Tests for the reports of a join that has never matched, and of a field that has never had a value."""

import pytest

from raftlog import agg, joins, windows
from raftlog.client.admin.health.wrong_results import unmatched_inputs
from tests.client.admin.health_kit import found_by
from tests.processing.aggregates.aggregates_kit import TIME, encoded, rows, world
from tests.processing.planning.planning_kit import pair
from tests.processing.stateful_stage.state_kit import ON_TIME, StateWorld

__all__ = ["world"]

TIPS = agg.count("tip", optional=True)
TIPPED = b"k", b'{"at":1,"tip":0}', 0
JOINED = ["in", "table"], "out", "g"


def reports(world):
    async def find(log):
        found = found_by(unmatched_inputs, groups=[await log.describe_group("g")])
        return [each.what for each in found]

    return world.ask(find)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [windows.tumbling, windows.session])
def test_a_field_is_reported_until_it_has_had_a_value_in_any_run(world, caplog, kind):
    for batch in (rows([1]), [TIPPED], rows([1])):
        world.write(batch)
        world.process(kind("1s", TIPS), event_time=TIME)
        assert caplog.text.count("the optional field 'tip' has never had a value") == 1


@pytest.mark.slow
def test_health_reports_a_field_until_any_worker_has_seen_it():
    with StateWorld(2) as world:
        for node in ("first", "second"):
            world.start(windows.tumbling("1s", TIPS), node, event_time=TIME)
        world.loop.run_for(10.0)
        world.write(rows([1] * 1000), partition=0)
        world.loop.run_for(10.0)
        assert "in group g, the optional field 'tip' has never" in reports(world)[0]
        world.write([TIPPED], partition=1)
        world.loop.run_for(70.0)
        assert reports(world) == []


@pytest.mark.quick_cases("join1")
@pytest.mark.parametrize(
    "join", [joins.as_of(pair, how="left"), joins.interval(pair, before="1s", after="1s")]
)
def test_a_join_without_a_match_is_reported(world, caplog, join):
    world.ask(lambda log: log.create_topic("table", 1))
    world.write([(b"k", b"row", 10**6)], "table")
    world.write(rows([1, 2]))
    world.process(join, "drain", JOINED, event_time=ON_TIME)
    assert "after 2 records, the join has never found a match" in caplog.text


def test_a_row_with_the_timestamp_zero_needs_no_time_field(world, caplog):
    world.ask(lambda log: log.create_topic("table", 1))
    world.write([(b"k", b"{}", 0)], "table")
    world.write(rows([1]))
    world.process(joins.as_of(pair), "drain", JOINED, event_time=TIME)
    assert (world.values(), caplog.messages) == ([encoded(1, 1).decode() + "+{}"], [])
