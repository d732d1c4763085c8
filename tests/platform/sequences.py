"""Draws a sequence of maintenance steps from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

STEP_SECONDS = {
    "rolling_restart": 110,
    "drain_and_return": 35,
    "retire_and_return": 40,
    "head_restart": 55,
    "power_cut": 75,
    "delete_all_pods": 105,
    "scale_up": 20,
    "scale_down": 20,
    "upgrade": 190,
}
"""The steps, which are methods of ``Maintenance``, and roughly how long each takes on two cores."""
_BUDGET_S = 190
_THEMES = (
    ["upgrade", "drain_and_return"],  # the clean stop shows that the broker runs the new code
    [
        "scale_up",
        "rolling_restart",
    ],  # only with a fourth pod is there a place to which replicas could be copied
    ["power_cut"],
    ["scale_up", "drain_and_return", "retire_and_return", "scale_down"],
    ["head_restart", "delete_all_pods"],
)
"""Each seed contains one of these in turn, so any five consecutive seeds cover every kind of step."""


@dataclass(frozen=True)
class Sequence:
    """What one seed does."""

    steps: list[str]
    take_over: bool
    """Whether the cluster has an archive, and is first started with ``--take-over``."""


def draw(seed: int) -> Sequence:
    """Return the seed's theme, with random steps before and after it until the time budget is used."""
    rng = random.Random(seed)
    theme = _THEMES[seed % len(_THEMES)]
    steps = theme
    for _ in range(20):
        step = rng.choice(list(STEP_SECONDS))
        longer = rng.choice([[step, *steps], [*steps, step]])
        if _is_possible(longer):
            steps = longer
    return Sequence(steps, take_over="power_cut" in theme or rng.random() < 0.5)


def _is_possible(steps: list[str]) -> bool:
    workers = 3
    for step in steps:
        workers += {"scale_up": 1, "scale_down": -1}.get(step, 0)
        if not 3 <= workers <= 4:
            return False
    # The earlier code does not pass the other steps, so an upgrade has to come first.
    return "upgrade" not in steps[1:] and sum(STEP_SECONDS[step] for step in steps) <= _BUDGET_S
