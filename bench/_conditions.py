"""Records the conditions of a measurement: the machine, the date, and the versions of what took part."""

import os
import platform
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path
from statistics import median
from typing import Any, Final

from _report import find_program
from contenders import on_bytewax
from contenders.base import Unavailable
from contenders.on_kafka import jars

ROOT: Final = Path(__file__).parents[1]
SYNCS: Final = 200
_PROGRAMS: Final = {"NATS": "nats-server", "Redis": "redis-server", "Java": "java"}


def conditions(uses: Sequence[str], libraries: Sequence[str] = ()) -> dict[str, Any]:
    """Return what a result depends on, without anything that identifies the machine.

    Args:
        uses: The packages and servers whose versions are recorded beside raftlog's.
        libraries: Folders that precede the environment's own packages.

    Raises:
        Unavailable: One of ``uses`` is not installed.
    """
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    commit = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    return {
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "commit": commit.stdout.strip() or None,
        "versions": {"raftlog": project["version"]} | {name: version_of(name, libraries) for name in uses},
        "python": platform.python_version(),
        "cores": len(os.sched_getaffinity(0)),
        "processor": model[1] if model else platform.machine(),
        "memory_gb": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1e9),
        "system": platform.system(),
        "sync_ms": sync_seconds() * 1e3,
        "load_average": os.getloadavg()[0],
    }


def version_of(name: str, libraries: Sequence[str] = ()) -> str:
    """Return the version of a server or a Python package, or raise Unavailable if it is not installed."""
    if name == "Kafka":
        for jar in jars().glob("kafka_*.jar"):
            return jar.stem.partition("-")[2]
        raise Unavailable(f"Kafka is not installed: {jars()} has no kafka_*.jar")
    if name == "bytewax":
        return on_bytewax.version()
    if name in _PROGRAMS:
        if (program := find_program(_PROGRAMS[name])) is None:
            raise Unavailable(f"{name} is not installed: {_PROGRAMS[name]} must be on the PATH")
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
        return re.findall(r"\d+(?:\.\d+)*", output)[0]
    for package in distributions(name=name, path=[*libraries, *sys.path]):
        return package.version
    raise Unavailable(f"the package {name} is not installed: `make bench` installs it")


def sync_seconds() -> float:
    """Return the median time to append 4 KiB and sync it, on the disk that the benchmarks use."""
    times = []
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(SYNCS):
            began = time.perf_counter()
            file.write(bytes(4096))
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return median(times)
