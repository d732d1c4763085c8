"""The schedule of a world (one randomized test of a real cluster). It is derived in advance from the seed
alone.

A world is a sequence of *epochs*. In each epoch, the cluster undergoes one routine change or one major
failure, while two concurrent sequences of smaller faults (*tracks*) run. Then everything is healed, and the
clients must make progress. Every kind of change occurs once before any kind is repeated. Every epoch has a
network partition.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Final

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
}
"""The approximate duration of each change in seconds, including its checks."""
PARTITION: Final = "network partition"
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
    PARTITION: 10,
}
"""The maximum duration of each fault in seconds."""
TRACKS: Final = 2
"""The number of fault sequences that run concurrently with each change."""
PAUSE_S: Final = 5.0
"""The longest pause between two consecutive faults of one fault sequence."""
END_S: Final = 150
"""The seconds reserved after the last epoch, for catching up, restarting the cluster and reading
everything.
"""


@dataclass(frozen=True)
class Fault:
    """One temporary fault.

    Args:
        kind: A key of ``FAULTS``.
        after_s: The delay after the previous fault on the same track.
        lasts_s: The duration of the fault.
        victim: A number that selects one of the machines or clients that exist at the time.
    """

    kind: str
    after_s: float
    lasts_s: float
    victim: int

    def __str__(self) -> str:
        return f"{self.kind} ({self.lasts_s:.0f} s)"


@dataclass(frozen=True)
class Epoch:
    """A change to the cluster, and the faults that occur during it.

    Args:
        change: A key of ``CHANGES``, or "" for an epoch that has only faults.
        count: The number of machines that the change adds or removes.
            For a total loss, it is the size of the restored cluster.
        tracks: The sequence of faults of each track.
    """

    change: str
    count: int
    tracks: tuple[tuple[Fault, ...], ...]

    def __str__(self) -> str:
        change = f"{self.change or 'faults'}{f' ({self.count})' if self.count else ''}"
        return "; ".join([change, *(" → ".join(map(str, track)) for track in self.tracks)])


@dataclass(frozen=True)
class Timetable:
    """The complete schedule of a world.

    Args:
        machines: The initial number of machines.
        epochs: The epochs in order.
    """

    machines: int
    epochs: tuple[Epoch, ...]

    def __str__(self) -> str:
        begin = f"{self.machines} machines"
        return "\n".join([begin, *(f"{number}. {epoch}" for number, epoch in enumerate(self.epochs, 1))])


def draw(seed: int, minutes: float, only: frozenset[str] = frozenset(CHANGES)) -> Timetable:
    """Generate the timetable for a seed.

    Args:
        minutes: The approximate duration of the world, including the final checks.
        only: The changes that may occur.
    """
    random = Random(seed)
    machines = random.randint(MACHINES_MIN, MACHINES_MAX)
    left_s = minutes * 60 - END_S
    epochs: list[Epoch] = []
    there = machines
    for change in _changes(random, only):
        left_s -= CHANGES.get(change, 30)
        if epochs and left_s < 0:
            break
        count = 0
        if change == "smaller":
            count = random.randint(1, there - MACHINES_MIN) if there > MACHINES_MIN else 0
        elif change == "larger":
            count = min(random.randint(1, 2), MACHINES_MAX - there)
        elif change == "total loss":
            count = there = random.randint(MACHINES_MIN, there)
        # The cluster is already at its size limit, so resize it in the other direction.
        if not count and change in ("smaller", "larger"):
            change = "larger" if change == "smaller" else "smaller"
            count = 2
        there += {"smaller": -count, "larger": count}.get(change, 0)
        tracks = [list(_track(random, CHANGES.get(change, 30) * 0.6)) for _ in range(TRACKS)]
        partition = _fault(random, PARTITION)
        if epochs:
            tracks[0][random.randrange(len(tracks[0]))] = partition
        else:
            # Begin the run with a partition, while every broker still leads something that it must give up.
            tracks[0].insert(0, replace(partition, after_s=0.0))
        epochs.append(Epoch(change, count, tuple(map(tuple, tracks))))
    return Timetable(machines, tuple(epochs))


def _changes(random: Random, among: frozenset[str]) -> Iterator[str]:
    """Yield changes forever. Each change occurs once before any is repeated."""
    while True:
        yield from random.sample(["", *sorted(among)], len(among) + 1)


def _track(random: Random, length_s: float) -> Iterator[Fault]:
    while length_s > 0:
        fault = _fault(random, random.choice(sorted(FAULTS)))
        yield fault
        length_s -= fault.after_s + fault.lasts_s


def _fault(random: Random, kind: str) -> Fault:
    after_s, lasts_s = random.uniform(0, PAUSE_S), random.uniform(0.2, 1) * FAULTS[kind]
    return Fault(kind, round(after_s, 1), round(lasts_s, 1), random.randrange(1000))
