"""Long-running tasks for tests that repeatedly replace workers, and the checks to run afterwards.

A task runs until its worker begins to stop, so it finishes within ``stop_timeout``. One task in a hundred
runs longer than that, and is interrupted every time. All tasks finish once a file named ``last`` exists.
"""

from collections import Counter
from pathlib import Path

from waiting import until

TASKS = 1_000
RESTARTS = 10
AT_A_TIME = 80

PROGRAM = """
import os, threading

def render_in(folder, number, is_stopping):
    def note(file):
        with open(f"{folder}/{file}", "a") as notes:
            notes.write(f"{number} {os.getpid()}\\n")

    note("begun")
    while not os.path.exists(f"{folder}/last") and not (number % 100 and is_stopping()):
        threading.Event().wait(0.25)
    note("ended")
"""


def notes(file: Path) -> list[tuple[int, ...]]:
    """Return a (task number, process id) pair for each complete line of the file."""
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [tuple(map(int, line.split())) for line in lines]


def until_busy(folder: Path, processes: int, threads: int) -> None:
    """Wait until ``processes`` processes have each started at least ``threads`` tasks."""

    def busy() -> int:
        return sum(count >= threads for count in Counter(pid for _, pid in notes(folder / "begun")).values())

    until(f"{processes} processes have begun", lambda: busy() >= processes)


def check(folder: Path) -> None:
    """Check that each task finished once, and was restarted only after an interruption, in another
    process.
    """
    begun, ended = notes(folder / "begun"), notes(folder / "ended")
    assert sorted(number for number, _ in ended) == list(range(TASKS))
    assert len(set(begun)) == len(begun)
    assert dict(begun) == dict(ended), "the last process to start a task should be the one that finished it"
    cut_off = Counter(number for number, _ in set(begun) - set(ended))
    print(f"{len(begun)} begun in {len({pid for _, pid in begun})} processes; cut off: {dict(cut_off)}")
    assert cut_off, "some tasks should have been interrupted when their workers stopped"
