"""Windows in a time zone follow the local clock when it goes forward and when it goes back."""

from random import Random

import pytest

from tests.processing.oracles.events import Traits
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import CLOCK_CHANGES, LOCAL_SHAPES, SHORT_SHAPES, ms_of
from tests.processing.oracles.window_oracle import HOUR_MS, Window

CASES = {
    f"{zone} {change[:10]} {size_ms // 60_000}m {step_ms // 60_000}m": (zone, change, size_ms, step_ms)
    for zone, change in CLOCK_CHANGES
    for size_ms, step_ms in LOCAL_SHAPES + SHORT_SHAPES * ("Lord_Howe" not in zone)
}


@pytest.mark.quick_cases("Europe/Berlin 2023-03-26 1440m 60m-page", "Europe/Berlin 2023-10-29 180m 30m-None")
@pytest.mark.parametrize("regroup_by", [None, "page"])
@pytest.mark.parametrize("case", CASES)
def test_every_window_around_a_change_of_the_clocks_is_written(case, regroup_by):
    zone, change, size_ms, step_ms = CASES[case]
    window = Window(size_ms, step_ms, ("records", "ids"), zone=zone)
    with Pipeline(Program(window, regroup_by=regroup_by, lateness_ms=HOUR_MS), partitions=1) as world:
        stream = world.stream(Random(1), Traits(pages=2))
        # The first run ends at the change, so that the windows around it are stored and loaded.
        for start_h, until in ((-26, "end"), (0, "drain")):
            start_ms = ms_of(change) + start_h * HOUR_MS
            world.send(stream.take(150, start_ms, start_ms + 26 * HOUR_MS))
            world.finish(until)
            assert world.check(is_drained=until == "drain")["late"] == 0
