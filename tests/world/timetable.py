"""The schedule of a world, which is derived from its seed alone before the world starts.

A world is a sequence of *epochs*. In each epoch, the cluster undergoes one routine change or one major
failure, while two smaller faults occur in sequence. Then everything is healed, and the clients must make
progress. Every kind of change occurs once before any kind is repeated.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Final

from tools.release.earlier import LAST_RELEASE

MACHINES_MIN: Final = 3
MACHINES_MAX: Final = 6

CHANGES: Final = {
    "smaller": 60,
    "larger": 30,
    "stop and start": 25,
    "power cut": 25,
    "lost disk": 50,
    "lost volumes": 30,
    "clock of the store": 25,
    "archive moved": 30,
    "total loss": 50,
    "upgrade": 90,
}
"""Change -> about how many seconds it takes with all that belongs to it."""
FIRST: Final = "upgrade"
"""Only a world that has begun with an older release can do that, and it comes first."""
FAULTS: Final = {
    "killed broker": 6,
    "stopped broker": 4,
    "paused broker": 8,
    "machine without power": 8,
    "full disk": 8,
    "slow syncs": 12,
    "stepped clock": 10,
    "killed client": 1,
    "paused client": 8,
    "killed controller": 1,
}
"""Fault -> how long it lasts at most, in seconds."""
TRACKS: Final = 2
"""So many faults come side by side, beside the change."""
PAUSE_S: Final = 5.0
"""The longest pause between two faults of a track."""
END_S: Final = 150
"""What comes after the last epoch: everybody catches up, the cluster is stopped and started, all is read."""


@dataclass(frozen=True)
class Fault:
    """One fault.

    Args:
        kind: one of ``FAULTS``.
        after_s: how long after the one before it on its track.
        lasts_s: how long it lasts.
        victim: a number that says which machine or client it meets, of those that are there.
    """

    kind: str
    after_s: float
    lasts_s: float
    victim: int

    def __str__(self) -> str:
        return f"{self.kind} ({self.lasts_s:.0f} s)"


@dataclass(frozen=True)
class Epoch:
    """A change of the cluster, and the faults that come meanwhile.

    Args:
        change: one of ``CHANGES``, or "" for faults alone. count: machines that come or go with it, or that
        go before an upgrade; the machines of the cluster that goes on after a total loss. tracks: faults that
        come one after another, for each track.
    """

    change: str
    count: int
    tracks: tuple[tuple[Fault, ...], ...]

    def __str__(self) -> str:
        change = f"{self.change or 'faults'}{f' ({self.count})' if self.count else ''}"
        return "; ".join([change, *(" → ".join(map(str, track)) for track in self.tracks)])


@dataclass(frozen=True)
class Timetable:
    """All of a world.

    Args:
        machines: with which it begins.
        release: commit of the release with which its brokers begin; "" for the code as it is.
        epochs: in their order.
    """

    machines: int
    release: str
    epochs: tuple[Epoch, ...]

    def __str__(self) -> str:
        begin = f"{self.machines} machines{f', release {self.release}' if self.release else ''}"
        return "\n".join([begin, *(f"{number}. {epoch}" for number, epoch in enumerate(self.epochs, 1))])


def draw(seed: int, minutes: float, only: frozenset[str] = frozenset(CHANGES)) -> Timetable:
    """The timetable of a seed.

    Args:
        minutes: about how long the world is to take, with its end.
        only: the changes that may come.
    """
    random = Random(seed)
    machines = random.randint(MACHINES_MIN, MACHINES_MAX)
    release = random.choice(["", *RELEASES]) if FIRST in only else ""
    left_s = minutes * 60 - END_S
    epochs: list[Epoch] = []
    there = machines
    for change in _changes(random, only - {FIRST}, FIRST if release else ""):
        left_s -= CHANGES.get(change, 30)
        if epochs and left_s < 0:
            break
        count = 0
        if change == "smaller":
            count = random.randint(1, there - MACHINES_MIN) if there > MACHINES_MIN else 0
        elif change == "larger":
            count = min(random.randint(1, 2), MACHINES_MAX - there)
        elif change == FIRST:
            count = min(1, there - MACHINES_MIN)
        elif change == "total loss":
            count = there = random.randint(MACHINES_MIN, there)
        if not count and change in ("smaller", "larger"):  # as far as it goes already
            change = "larger" if change == "smaller" else "smaller"
            count = 2
        there += {"smaller": -count, "larger": count, FIRST: -count}.get(change, 0)
        tracks = tuple(tuple(_track(random, CHANGES.get(change, 30) * 0.6)) for _ in range(TRACKS))
        epochs.append(Epoch(change, count, tracks))
    return Timetable(machines, release, tuple(epochs))


RELEASES: Final = (LAST_RELEASE, "f9fe226")


def _changes(random: Random, among: frozenset[str], first: str) -> Iterator[str]:
    """Changes without end, each once before any comes again."""
    if first:
        yield first
    while True:
        yield from random.sample(["", *sorted(among)], len(among) + 1)


def _track(random: Random, length_s: float) -> Iterator[Fault]:
    while length_s > 0:
        kind = random.choice(sorted(FAULTS))
        after_s, lasts_s = random.uniform(0, PAUSE_S), random.uniform(0.2, 1) * FAULTS[kind]
        yield Fault(kind, round(after_s, 1), round(lasts_s, 1), random.randrange(1000))
        length_s -= after_s + lasts_s
