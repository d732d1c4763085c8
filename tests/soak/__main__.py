"""The soak test, which runs raftlog on a real Ray at a much faster pace than usual, and checks that nothing
keeps growing.

``loads.py`` has the programs that do the work, and ``pace.py`` the settings that speed it up. ``run.py``
records the node, and ``judge.py`` judges the recording.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
from pathlib import Path

from tests.soak import recording
from tests.soak.judge import judge
from tests.soak.loads import LOADS
from tests.soak.run import soak


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60, help="how long the loads run (60)")
    parser.add_argument("--only", choices=LOADS, nargs="+", default=[*LOADS], help="the loads to run (all)")
    parser.add_argument(
        "--folder", type=Path, default=Path("build/soak"), help="for the recording (build/soak)"
    )
    parser.add_argument("--judge", action="store_true", help="run nothing, and judge the folder's recording")
    given = parser.parse_args()
    path = given.folder / "recording.jsonl"
    if not given.judge:
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop Ray before exiting.
        given.folder.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        shutil.rmtree(given.folder / "ray-logs", ignore_errors=True)
        soak(recording.Plan(given.minutes, given.only), path)
    elif not path.exists():
        parser.error(f"there is no recording at {path}")
    verdict = judge(recording.read(path))
    print(*verdict.figures, *(f"FAILED: {each}" for each in verdict.failures), sep="\n")
    print(f"{len(verdict.failures)} failures" if verdict.failures else "passed", f"({path})")
    return 1 if verdict.failures else 0


if __name__ == "__main__":
    sys.exit(main())
