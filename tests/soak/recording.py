"""The file in which a soak test records its measurements, one line of JSON for each entry.

The file begins with a ``Plan``, gets a ``Sample`` every few seconds, and ends with an ``Outcome``. It can be
read while the test is running.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec


class Plan(msgspec.Struct, frozen=True, tag=True):
    minutes: float
    loads: list[str]


class Process(msgspec.Struct, frozen=True):
    pid: int
    name: str
    memory: int
    """The anonymous memory in bytes. Mapped files and Ray's object store are not included."""
    threads: int
    files: int
    cpu_s: float


class Files(msgspec.Struct, frozen=True):
    count: int
    size: int


class Latency(msgspec.Struct, frozen=True):
    """The durations of one operation since the previous sample."""

    median_s: float
    worst_s: float


class Sample(msgspec.Struct, frozen=True, tag=True):
    seconds: float
    processes: list[Process]
    ray_folder: dict[str, Files]
    """The files in Ray's folder, by subfolder. Log files are also divided by their kind."""
    counts: dict[str, int]
    """The rounds that each load has completed, and the number of each "volume" and Ray "worker" so far."""
    latencies: dict[str, Latency]
    terms: dict[str, int]
    """The Raft term of each partition of the loads."""


class Outcome(msgspec.Struct, frozen=True, tag=True):
    failures: list[str]
    """Wrong results, errors of the loads, and the problems that ``health`` reported at the end."""


@dataclass(frozen=True)
class Recording:
    plan: Plan
    samples: list[Sample]
    outcome: Outcome | None
    """None if the test is still running, or was interrupted."""


def append(path: Path, entry: Plan | Sample | Outcome) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(entry) + b"\n")


def read(path: Path) -> Recording:
    """Read a recording, without a last line that is still being written."""
    *lines, _ = path.read_bytes().split(b"\n")
    plan, *entries = (msgspec.json.decode(line, type=Plan | Sample | Outcome) for line in lines)
    outcome = entries.pop() if entries and isinstance(entries[-1], Outcome) else None
    return Recording(plan, entries, outcome)
