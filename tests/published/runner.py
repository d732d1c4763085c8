"""The command ``python -m tests.published``, which replays published failures of other log systems on
raftlog.
"""

import argparse
import json
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import FrameType
from typing import Final

from tests.published.case import Case
from tests.published.cases import load_cases
from tests.published.namespaces import INTERRUPTED, run_inside
from tests.published.needs import missing
from tests.published.page import PAGE, update
from tests.published.result import HEADINGS, Result, outcome, table

EXIT_BROKEN: Final = 1
EXIT_USAGE: Final = 2


def play(case: Case, seed: int, rounds: int, folder: Path) -> Result:
    """Run a case in namespaces of its own, and wait for its end."""
    folder.mkdir(parents=True)
    run_inside("tests.published.inside", case.name, seed, rounds, folder)
    result = Result(case, seed, folder)
    if (folder / "result.json").exists():
        vars(result).update(json.loads((folder / "result.json").read_text()))
    return result


def describe(cases: Iterable[Case]) -> str:
    rows = [("case", "minutes", "who failed", "what must hold")]
    for case in cases:
        failed = case.published.failed if case.published else ""
        rows.append((case.name, f"{case.minutes:g}", failed, case.holds))
    return table(rows)


def arguments(given: Sequence[str], cases: Iterable[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.published", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="names of cases; without any, all run")
    parser.add_argument("--list", action="store_true", help="name all cases, and end")
    parser.add_argument(
        "--seed", type=int, action="append", help="what is drawn at random; may be repeated (1)"
    )
    parser.add_argument("--rounds", type=int, default=0, help="how often the faults of a case come")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep histories and logs in a new folder")
    parser.add_argument("--page", action="store_true", help="write the outcomes into the table of results")
    chosen = parser.parse_args(given)
    if unknown := sorted(set(chosen.cases) - set(cases)):
        parser.error(f"no such case: {', '.join(unknown)}; --list names them")
    if chosen.rounds < 0:
        parser.error("--rounds must be positive")
    if chosen.keep is not None and chosen.keep.exists():
        parser.error(f"{chosen.keep} exists")
    return chosen


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def main(given: Sequence[str]) -> int:
    known = load_cases()
    chosen = arguments(given, known)
    cases = [known[name] for name in chosen.cases or known]
    if chosen.list:
        print(describe(cases))
        return 0
    if lack := missing({name: package for case in cases for name, package in case.needs.items()}):
        print(lack, file=sys.stderr)
        return EXIT_USAGE
    # Install the handler for SIGINT as well, because a shell starts background jobs with SIGINT ignored.
    for ending in (signal.SIGINT, signal.SIGTERM):
        signal.signal(ending, _interrupt)
    top = (chosen.keep or Path(tempfile.mkdtemp(prefix="raftlog-published-"))).absolute()
    results: list[Result] = []
    try:
        for case in cases:
            for seed in chosen.seed or [1]:
                print(f"\n== {case.name}, seed {seed}", flush=True)
                result = play(case, seed, chosen.rounds, top / f"{case.name}-{seed}")
                results.append(result)
                print(f"{result.verdict}: {case.name}, seed {seed}", *result.reasons, sep="\n  ", flush=True)
                mine = [each for each in results if each.case is case]
                if chosen.page and not any(each.trouble for each in mine):
                    PAGE.write_text(update(PAGE.read_text(), known.values(), {case.name: outcome(mine)}))
                if not chosen.keep and result.verdict == "kept":
                    shutil.rmtree(result.folder)
    except KeyboardInterrupt:
        print("\ninterrupted", file=sys.stderr)
        return INTERRUPTED
    finally:
        if results:
            print("\n" + table([HEADINGS, *(result.row() for result in results)]))
        if top.exists() and not any(top.iterdir()):
            top.rmdir()
        elif top.exists():
            print(f"\nhistories and logs: {top}")
    return EXIT_BROKEN if any(result.verdict != "kept" for result in results) else 0
