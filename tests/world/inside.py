"""Runs one world, for :mod:`tests.world.__main__`: ``python -m tests.world.inside FOLDER SEED MINUTES
ISOLATED CHANGE…``. ISOLATED is 1 within namespaces, and 0 otherwise."""

import sys
import traceback
from collections.abc import Callable
from pathlib import Path

from tests.published.host import make_switch
from tests.published.namespaces import INTERRUPTED, end_with_stdin, leave_orphans_here, prepare
from tests.published.processes import import_before, leave_session
from tests.world.report import write
from tests.world.timetable import draw

EXIT_BUG = 3
IMPORTED = (
    "raftlog.kafka.listener",
    "tests.published.kafka_clients",
    "tests.world.clients.following",
    "tests.world.clients.impatient",
    "tests.world.clients.latest",
    "tests.world.clients.outside",
    "tests.world.clients.pipeline",
    "tests.world.clients.remade",
    "tests.world.clients.shares",
    "tests.world.clients.tasks",
)


def run_here(play: Callable[[], int], *, isolated: bool) -> int:
    """Prepare this process for starting brokers and clients, call ``play``, and return the exit code."""
    end_with_stdin()
    try:
        import_before(*IMPORTED)
        if isolated:
            prepare()
            make_switch()
            leave_session()
        return play()
    except KeyboardInterrupt:
        return INTERRUPTED
    except Exception:  # noqa: BLE001  # a bug of the world, which is shown
        traceback.print_exc()
        return EXIT_BUG


def main(seed: int, minutes: float, folder: Path, isolated: bool, only: frozenset[str]) -> int:
    # Import this here, because every child process would repeat a top-level import.
    from tests.world.play import play

    timetable = draw(seed, minutes, only)
    return run_here(
        lambda: write(play(timetable, minutes, folder, isolated=isolated), folder), isolated=isolated
    )


if __name__ == "__main__":
    folder, seed, minutes, isolated, *only = sys.argv[1:]
    if int(isolated):
        leave_orphans_here()
    sys.exit(main(int(seed), float(minutes), Path(folder), bool(int(isolated)), frozenset(only)))
