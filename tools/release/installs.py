"""Installs raftlog into fresh environments as a user would, and runs programs there on a private Ray cluster.

Each row of the test matrix combines a Python version with an installation source, and runs the README's
example program. The last row installs the previous release, and upgrades its cluster with the commands in the
changelog.
"""

import contextlib
import fnmatch
import importlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tools import manual
from tools.release.checkout import ROOT, UV, ReleaseError, changes, export, pythons, run, version
from tools.release.earlier import LAST_RELEASE
from tools.release.packages import sdist, wheel

_PYTHONS: Final = ROOT / ".venv" / "pythons"
_COMMAND_TIMEOUT_S: Final = 900
_README_RECORD: Final = "b'customer-7' {'amount': 12}"
_FIRST_WRITE_PROGRAM: Final = """
import raftlog
log = raftlog.start()
log.create_topic("orders", partitions=6)
with log.producer() as producer:
    print("offset", producer.send("orders", b'{"amount": 12}', key=b"customer-7").result().offset)
"""
"""Writes the README's first record with the previous release, which may lack what the README uses."""
_RAY_HEAD_PROGRAM: Final = """
import ray, sys
print(ray.init("local", include_dashboard=False).address_info["gcs_address"], flush=True)
sys.stdin.read()
"""


def rows() -> list[str]:
    sources = ("wheel", "sdist", "git")
    names = [f"{python}-{source}" for python in pythons() for source in sources]
    return [*names, f"{pythons()[0]}-upgrade"]


def try_rows(patterns: Sequence[str]) -> None:
    """Run the matrix rows that match any pattern, or all rows if none is given. Continue after failures."""
    for pattern in patterns:
        if not fnmatch.filter(rows(), pattern):
            raise ReleaseError(f"no row matches {pattern!r}; the rows are {', '.join(rows())}")
    if not (wheel().exists() and sdist().exists()):
        raise ReleaseError("the wheel or the sdist is missing: build them with `make packages`")
    failed = []
    for row in rows():
        if not patterns or any(fnmatch.fnmatch(row, pattern) for pattern in patterns):
            began = time.monotonic()
            try:
                _run_row(*row.split("-"))
                print(f"{row}: passed in {time.monotonic() - began:.0f} s", flush=True)
            except ReleaseError as error:
                print(f"{row}: FAILED: {error}", flush=True)
                failed.append(row)
    if failed:
        raise ReleaseError(f"these rows failed: {', '.join(failed)}")


def _check_no_ray() -> None:
    if subprocess.run(["pgrep", "-x", "raylet"], capture_output=True, check=False).returncode == 0:
        raise ReleaseError(
            "Ray is running on this machine, and the README's program would write to it: stop Ray first"
        )


def _run_row(python: str, source: str) -> None:
    _check_no_ray()
    commit = run("git", "rev-parse", f"{LAST_RELEASE}^{{commit}}" if source == "upgrade" else "HEAD")
    given = {"wheel": str(wheel()), "sdist": str(sdist())}.get(source, f"git+{ROOT.as_uri()}@{commit}")
    # /tmp is in memory on many systems, and raftlog creates no cluster in a default directory there.
    parent = os.environ.get("TMPDIR") or "/var/tmp"
    # The prefix is short because the length of Unix socket paths is limited.
    with tempfile.TemporaryDirectory(prefix="rl-", dir=parent, ignore_cleanup_errors=True) as name:
        user = _UserEnvironment(Path(name), python, given)
        if source == "upgrade":
            _upgrade(user)
        else:
            user.expect(["python", "readme.py"], _README_RECORD)
        user.expect(["raftlog", "--version"], version())


def _upgrade_commands() -> list[str]:
    steps = re.search(r"(?ms)^### Upgrade.*?^```console\n(.*?)^```", changes())
    if steps is None:
        raise ReleaseError(f"CHANGELOG.md has no commands under '### Upgrade' of {version()}")
    return re.findall(r"(?m)^\$ (.*)$", steps[1])


def _upgrade(user: _UserEnvironment) -> None:
    """Write with the previous release, upgrade its cluster, and read the data back with this release."""
    export(user.folder / "clone")
    with user.process(["python", "-c", _RAY_HEAD_PROGRAM]) as head:
        assert head.stdout is not None
        user.environment["RAY_ADDRESS"] = head.stdout.readline().strip()
        user.expect(["python", "-c", _FIRST_WRITE_PROGRAM], "offset 0")
        for line in _upgrade_commands():
            user.expect(["sh", "-c", f"cd clone && {line}"])
        both = (f"0 {_README_RECORD}", f"1 {_README_RECORD}")
        user.expect(["python", "readme.py"], *both)
        user.expect(["raftlog", "shutdown"])


class _UserEnvironment:
    """A simulated user with an empty home directory, and a fresh virtual environment that contains
    raftlog.
    """

    def __init__(self, folder: Path, python: str, raftlog: str) -> None:
        self.folder = folder
        programs = folder / "env" / "bin"
        run(*UV, "venv", "--seed", "--python", _interpreter(python), programs.parent)
        run(*UV, "pip", "install", "--python", programs / "python", raftlog, cwd=folder)
        (folder / "readme.py").write_text(manual.example("first-program"))
        ours = ("RAY_", "RAFTLOG_", "PYTHON", "XDG_", "VIRTUAL_ENV")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
        self.environment |= _isolated_ray_environment(folder / "home")
        self.environment |= {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "RAY_TMPDIR": str(folder)}

    @contextlib.contextmanager
    def process(self, command: Sequence[str | Path]) -> Iterator[subprocess.Popen[str]]:
        """Start a command, and kill its whole process group when the block ends."""
        with (
            (self.folder / "errors.txt").open("a") as errors,
            subprocess.Popen(
                command,
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
                start_new_session=True,
            ) as process,
        ):
            try:
                yield process
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)

    def expect(self, command: Sequence[str | Path], *texts: str) -> None:
        """Run a command, and raise ReleaseError unless it succeeds and prints all of ``texts``."""
        with self.process(command) as process:
            try:
                printed = process.communicate(timeout=_COMMAND_TIMEOUT_S)[0]
            except subprocess.TimeoutExpired:
                printed = f"timed out after {_COMMAND_TIMEOUT_S} s\n"
        if process.returncode or not all(text in printed for text in texts):
            raise ReleaseError(f"{command[-1]}:\n{printed}{(self.folder / 'errors.txt').read_text()}")


def _isolated_ray_environment(home: Path) -> dict[str, str]:
    """Return the environment variables with which the tests keep Ray from contacting other machines."""
    sys.path.append(str(ROOT / "tests" / "ray"))
    nodes = importlib.import_module("ray_nodes")
    return dict(nodes.keep_to_itself(home) | nodes.PATIENT | nodes.SECRET | nodes.LOOPBACK)


def _interpreter(python: str) -> str:
    """Return the path of an interpreter for this Python version.

    If the machine has none, install one from conda-forge and keep it for later runs.
    """
    kept = _PYTHONS / python / "bin" / "python"
    if not kept.exists():
        with contextlib.suppress(ReleaseError):
            return run(*UV[:-1], "python", "find", "--no-project", "--no-python-downloads", python)
        conda = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
        if conda is None:
            raise ReleaseError(
                f"python{python} was not found: put it on the PATH, or install micromamba so it can be "
                "downloaded"
            )
        channel = ("--override-channels", "--channel=conda-forge")
        run(conda, "create", "--yes", "--quiet", "--prefix", kept.parents[1], *channel, f"python={python}")
    return str(kept)
