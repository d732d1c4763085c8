"""Profiles a worker with py-spy, and prints where its threads have spent their time."""

from collections import Counter
from pathlib import Path
from typing import Final

from _report import console, find_program
from contenders.base import Unavailable

SAMPLES_PER_S: Final = 200
FUNCTIONS_SHOWN: Final = 30


def sampler(output: Path) -> list[str]:
    """Return the words to put before a command, so that its stacks are written to a file."""
    if (program := find_program("py-spy")) is None:
        raise Unavailable("profiling needs py-spy: run `pip install py-spy`")
    # Without --gil, a thread that only waits for a core or for the GIL would count as busy.
    options = ["--format", "raw", "--rate", str(SAMPLES_PER_S), "--gil", "--nonblocking"]
    return [program, "record", *options, "--output", str(output), "--"]


def show_profile(stacks: Path) -> None:
    """Print the lines that took the most time, and the functions that did with their callees."""
    lines, functions = Counter[str](), Counter[str]()
    for line in stacks.read_text().splitlines():
        stack, _, samples = line.rpartition(" ")
        if stack and "importlib" not in stack:
            frames = stack.split(";")
            lines[frames[-1]] += int(samples)
            for function in {frame.rpartition(":")[0] + ")" for frame in frames}:
                functions[function] += int(samples)
    total = lines.total()
    for title, counts in (("lines", lines), ("functions with their callees", functions)):
        console.print(f"{title}, of {total:,} samples:")
        for name, samples in counts.most_common(FUNCTIONS_SHOWN * (1 if counts is lines else 2)):
            console.print(f"{samples / total:7.1%}  {name}", markup=False, soft_wrap=True)
