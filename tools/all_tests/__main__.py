"""The command ``python -m tools.all_tests``, which ``make test-all`` and ``make release-check`` call."""

from __future__ import annotations

import argparse
import signal
import sys
import tomllib
from dataclasses import replace
from fnmatch import fnmatch

from tools.all_tests.pieces import (
    CollectionFailed,
    Settings,
    estimate_tests,
    list_pieces,
    list_release_pieces,
)
from tools.all_tests.release_record import ReleaseRecord
from tools.all_tests.results import FOLDER, ROOT, read_tree
from tools.all_tests.runner import EXIT_INTERRUPTED, Runner


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.all_tests", description=__doc__)
    for name in ("--ray", "--jepsen", "--kubernetes", "--machines", "--keep"):
        parser.add_argument(name, choices=("yes", "no"), required=True)
    for name in ("--seeds", "--seed", "--inputs"):
        parser.add_argument(name, type=int, required=True)
    parser.add_argument("--minutes", required=True)
    parser.add_argument("--only", default="", help="patterns for the names of pieces, such as 'ray-* world'")
    parser.add_argument("--summary", action="store_true", help="run nothing, and print only the summary")
    parser.add_argument("--release", action="store_true", help="use the pieces of the release check")
    given = parser.parse_args()
    settings = Settings(
        ray=given.ray == "yes",
        jepsen=given.jepsen == "yes",
        kubernetes=given.kubernetes == "yes",
        machines=given.machines == "yes",
        seeds=given.seeds,
        seed=given.seed,
        minutes=given.minutes,
        inputs=given.inputs,
    )
    # Treat all of these like Ctrl-C, so that the running piece cleans up and leaves no processes behind.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it.
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    (ROOT / FOLDER).mkdir(parents=True, exist_ok=True)
    try:
        estimates = estimate_tests(read_tree(ROOT).digest())
    except CollectionFailed as error:
        sys.exit(f"{error}\nerror: pytest cannot collect the tests, so nothing was run")
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    record = None
    if given.release:
        version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
        pieces = list_release_pieces(settings, estimates, version)
        record = ReleaseRecord(ROOT, version)
        # The plan ignores RAY=no and the like, so that the record shows the pieces that were left out.
        complete = replace(settings, ray=True, kubernetes=True, machines=True)
        record.plan(list_release_pieces(complete, estimates, version))
    else:
        pieces = list_pieces(settings, estimates)
    patterns = given.only.split() or ["*"]
    for pattern in patterns:
        if not any(fnmatch(piece.name, pattern) for piece in pieces):
            names = " ".join(piece.name for piece in pieces)
            sys.exit(f"error: no piece matches {pattern!r}; the pieces are {names}")
    chosen = [piece for piece in pieces if any(fnmatch(piece.name, pattern) for pattern in patterns)]
    runner = Runner(ROOT, keep=given.keep == "yes", results=record)
    code = runner.summarize(chosen) if given.summary else runner.run(chosen)
    if record is not None and given.summary:
        record.update_page()
    if len(chosen) < len(pieces):
        print(f"ONLY= left out the other {len(pieces) - len(chosen)} pieces.")
    return code


if __name__ == "__main__":
    sys.exit(main())
