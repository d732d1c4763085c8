"""Runs ``bytewax_job.py`` in the environment with an older Python that ``make bench`` creates for Bytewax."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

from contenders.base import Unavailable

PYTHON: Final = Path(sys.prefix) / "bytewax" / "bin" / "python"
JOB: Final = Path(__file__).with_name("bytewax_job.py")


def version() -> str:
    """Return the version of Bytewax, or raise Unavailable if it is not installed."""
    return _python("-c", "from importlib.metadata import version; print(version('bytewax'))").strip()


def run(records: int, **settings: object) -> dict[str, float]:
    """Run the job on a backlog of this many records, and return its rates and the broker's time for each."""
    costs = json.loads(_python(JOB, json.dumps(settings)))
    return {
        "per_s": records / costs["wall_s"],
        "per_cpu_s": records / costs["cpu_s"],
        "broker_us": costs["broker_cpu_s"] / records * 1e6,
    }


def _python(*arguments: str | Path) -> str:
    if not PYTHON.exists():
        raise Unavailable(f"Bytewax is not installed: `make bench` installs it in {PYTHON.parents[1]}")
    # The option -I ignores PYTHONPATH, whose libraries are built for the benchmark's own version of Python.
    return subprocess.run([PYTHON, "-I", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout
