"""Measures paths that programs often take, in the working tree and in release 1.9.0.

    python bench/paths.py                  # all workloads
    python bench/paths.py refs --rounds 1

Each workload is a script in ``workloads``, which runs with either version. It takes a scale as its argument,
and prints its figures as a line of JSON.
"""

import json
import os
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from _blocks import BASELINE
from _releases import RELEASES, ROOT, unpack
from _report import arguments, write
from _rounds import Metrics, alternate

BENCH: Final = Path(__file__).resolve().parent
WORKLOADS: Final = {path.stem: path for path in sorted((BENCH / "workloads").glob("*.py"))}


def run(script: Path, code: Path, scale: float) -> Metrics:
    """Run a workload with the package ``raftlog`` in the folder ``code``, and return its figures by title."""
    printed = subprocess.run(
        [sys.executable, script, str(scale)],
        cwd=code,  # Ray's workers import from the driver's working directory first.
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(code), str(BENCH)])},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    figures: Metrics = json.loads(printed.stdout.splitlines()[-1])
    return figures


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("workloads", nargs="*", choices=WORKLOADS, help="by default, all of them")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of each workload's size")
    parser.add_argument("--only", choices=["raftlog", BASELINE], help="measure only this version")
    options = parser.parse_args()

    figures = {}
    with tempfile.TemporaryDirectory() as folder:
        versions = {"raftlog": ROOT, BASELINE: unpack(RELEASES[BASELINE], Path(folder, "release"))}
        for code in versions.values():  # Otherwise the first run would compile the modules that it imports.
            subprocess.run([sys.executable, "-m", "compileall", "-q", code / "raftlog"], check=True)
        for name in options.workloads or WORKLOADS:
            runs = {
                version: partial(run, WORKLOADS[name], code, options.scale)
                for version, code in versions.items()
                if options.only in (None, version)
            }
            figures[name] = alternate(name, runs, options.rounds)
    write(options.json, figures)


if __name__ == "__main__":
    main()
