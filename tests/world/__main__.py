"""The command ``python -m tests.world``, which runs a *world*: a real cluster with all kinds of clients,
changes and faults at once, chosen from a seed.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.world.outside import can_isolate, run_in_folder
from tests.world.timetable import CHANGES, draw


def parse(given: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.world", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="what is drawn at random (1)")
    parser.add_argument("--minutes", type=float, default=15, help="about how long it takes (15)")
    parser.add_argument(
        "--only",
        choices=CHANGES,
        action="append",
        help="a change of the cluster that may come; may be repeated",
    )
    parser.add_argument("--timetable", action="store_true", help="say what would happen, and end")
    parser.add_argument(
        "--loopback", action="store_true", help="without namespaces, as it is done without root"
    )
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep histories and logs in a new folder")
    chosen = parser.parse_args(given)
    if chosen.keep is not None and chosen.keep.exists():
        parser.error(f"{chosen.keep} exists")
    return chosen


def main(given: Sequence[str]) -> int:
    chosen = parse(given)
    only = frozenset(chosen.only or CHANGES)
    timetable = draw(chosen.seed, chosen.minutes, only)
    print(f"seed {chosen.seed}, {chosen.minutes:g} minutes: {timetable}\n", flush=True)
    if chosen.timetable:
        return 0
    is_isolated = not chosen.loopback and can_isolate()
    arguments = chosen.seed, chosen.minutes, int(is_isolated), *only
    return run_in_folder("tests.world.inside", chosen.keep, *arguments, isolated=is_isolated)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
