"""Measures raw disk throughput: three processes write and sync values of 1 MB, and do nothing else.

    python bench/disk.py

There is no network, no copying between processes and no checking, so the result is an upper bound for any
system that replicates to three logs on this device. In *log* mode, all data is kept and the file grows. In
*ring* mode, the same 64 MB are overwritten repeatedly. Data that is in flight during a sync is included in
the next sync.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from _report import arguments, console, machine, show, spread, write

PROCESSES: Final = 3
VALUE_BYTES: Final = 1_000_000
RING_VALUES: Final = 64
FILES: Final = ("log", "ring")
GROUPS: Final = (1, 2, 5)
"""Values in a group."""


def write_and_sync(path: Path, kind: str, group: int, seconds: float) -> float:
    """One process' part: MB/s."""
    values = [os.urandom(VALUE_BYTES) for _ in range(group)]
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        if kind == "ring":
            for number in range(RING_VALUES):
                os.pwrite(descriptor, values[0], number * VALUE_BYTES)
            os.fsync(descriptor)
        written = 0
        begin = time.perf_counter()
        while time.perf_counter() - begin < seconds:
            at = written % (RING_VALUES - group) if kind == "ring" else written
            assert os.pwritev(descriptor, values, at * VALUE_BYTES) == group * VALUE_BYTES, "a short write"
            os.fdatasync(descriptor)
            written += group
        return written * VALUE_BYTES / 1e6 / (time.perf_counter() - begin)
    finally:
        os.close(descriptor)
        path.unlink()


def together(folder: Path, kind: str, group: int, seconds: float) -> float:
    """What each of the processes gets, on average, while all write."""
    command = [sys.executable, __file__, "--part", kind, str(group), str(seconds)]
    parts = [
        subprocess.Popen([*command, str(folder / f"{number}")], stdout=subprocess.PIPE, text=True)
        for number in range(PROCESSES)
    ]
    return sum(float(part.communicate()[0]) for part in parts) / PROCESSES


def measure(seconds: float, rounds: int) -> dict[str, Any]:
    """Rounds of all turns."""
    found: dict[str, dict[int, list[float]]] = {kind: {group: [] for group in GROUPS} for kind in FILES}
    with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder:
        for _ in range(rounds):
            for group in GROUPS:
                for kind in FILES:
                    os.sync()
                    found[kind][group].append(together(Path(folder), kind, group, seconds))
                    console.print(f"{kind}, {group} MB a sync: {found[kind][group][-1]:.0f} MB/s")
    return {
        kind: {str(group): spread(rates) for group, rates in groups.items()} for kind, groups in found.items()
    }


def main() -> int:
    """Measure and report."""
    if sys.argv[1:2] == ["--part"]:
        kind, group, seconds, path = sys.argv[2:]
        print(write_and_sync(Path(path), kind, int(group), float(seconds)))
        return 0
    parser = arguments("What the disk alone gives three processes.", "disk")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each turn")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    result = {"machine": machine(), "mb_per_s": measure(options.seconds, options.rounds)}
    rows = [
        [
            kind,
            *(f"{each['median']:.0f} ({each['min']:.0f} to {each['max']:.0f})" for each in groups.values()),
        ]
        for kind, groups in result["mb_per_s"].items()
    ]
    show(
        "The disk alone: MB/s each of three processes",
        ("", *(f"{group} MB a sync" for group in GROUPS)),
        rows,
    )
    write(options.json, result)
    return 0


if __name__ == "__main__":
    sys.exit(main())
