"""Clock faults: clocks go wrong and are corrected, or the whole cluster stays down for a while. None of these
faults may cause data to expire early.

A broker cannot trust its wall clock. The clock may be wrong from the start, as on a machine without a clock
battery, or only briefly. Leadership may then move to a broker that never saw the wrong time.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from simulator.environment.sim_cluster import broker_name

if TYPE_CHECKING:
    from simulator.faults.nemesis import Nemesis

_HOUR_MS: Final = 3_600_000
_DAY_MS: Final = 24 * _HOUR_MS
_WRONG_MS: Final = (-400 * _DAY_MS, -_HOUR_MS, 90_000, 6 * _HOUR_MS, 10 * _DAY_MS)
"""The errors that a clock may have, in milliseconds. A positive value means that the clock is ahead."""
REST_SECONDS: Final = (70.0, 900.0)
"""The minimum and maximum time for which the fault "rest" keeps the whole cluster down. Even the minimum is
longer than a run's expiry times for idle state, such as producer ids.
"""
_HOUSEKEEPING_SECONDS: Final = 6.0
"""Within this time, every leader checks at least once for expired items."""


def draw_clocks(rng: random.Random, brokers: int) -> tuple[int, ...]:
    """Draw each broker's initial clock error, in milliseconds. Either no clock is wrong, or all have the same
    error, or each has its own."""
    same = rng.choice(_WRONG_MS)
    return rng.choice([(), (same,) * brokers, tuple(rng.choice(_WRONG_MS) for _ in range(brokers))])


class ClockFaults:
    """Injects clock faults.

    Args:
        nemesis: the nemesis that owns this object.
    """

    def __init__(self, nemesis: Nemesis) -> None:
        self._nemesis = nemesis
        self._cluster = nemesis.cluster
        self.faults: dict[str, Callable[[int], None]] = {
            "clock jump": self._jump,
            "clock leap": self._leap,
        }

    def _jump(self, broker_id: int) -> None:
        """Make the broker's clock jump, and run fast or slow from then on."""
        rng = self._nemesis.random
        jump = rng.choice([-1, 1]) * rng.choice([50, 5_000, 3_600_000])
        self._cluster.loop.adjust_clock(broker_name(broker_id), jump_ms=jump, drift=rng.uniform(-0.2, 0.2))

    def _leap(self, broker_id: int) -> None:
        """Set the broker's clock wrong for a few seconds and correct it. Then transfer its leaderships to
        brokers that never saw the wrong time."""
        rng, loop = self._nemesis.random, self._cluster.loop
        loop.set_clock(broker_name(broker_id), ahead_ms=rng.choice(_WRONG_MS))
        loop.run_for(rng.uniform(0.0, 2 * _HOUSEKEEPING_SECONDS))
        loop.set_clock(broker_name(broker_id))
        loop.run_for(rng.uniform(0.0, _HOUSEKEEPING_SECONDS))
        if broker_id in self._cluster.brokers:
            self._nemesis.hand_over(broker_id)
            loop.run_for(_HOUSEKEEPING_SECONDS)

    def set_right(self) -> None:
        """Set all clocks to the true time."""
        for broker_id in sorted(self._cluster.disks):
            self._cluster.loop.set_clock(broker_name(broker_id))

    def rest(self) -> None:
        """Stop all brokers and pause all clients for a while. Sometimes the clocks are set meanwhile, to
        right or wrong times."""
        rng, loop = self._nemesis.random, self._cluster.loop
        brokers = rng.sample(sorted(self._cluster.brokers), len(self._cluster.brokers))
        names = [name for name in loop.running() if name not in map(broker_name, self._cluster.disks)]
        for name in names:
            loop.pause(name)
        end = rng.choice([self._cluster.stop_broker, self._cluster.kill_broker])
        for broker_id in brokers:
            end(broker_id)
        loop.run_for(rng.uniform(*REST_SECONDS))
        for broker_id in rng.sample(brokers, rng.choice([0, len(brokers)])):
            loop.set_clock(broker_name(broker_id), ahead_ms=rng.choice([0, 0, *_WRONG_MS]))
        for broker_id in brokers:
            self._nemesis.start(broker_id)
        for name in names:
            loop.resume(name)
        loop.run_for(_HOUSEKEEPING_SECONDS)
