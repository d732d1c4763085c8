"""Writes the fixtures of a release, with the code of its commit. See README.md.

::

    python -m tests.stored.make_fixtures COMMIT [stopped] [killed] [regrouped] [ray]
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
DATA = Path(__file__).parent / "data"
KINDS = ("stopped", "killed", "regrouped", "ray")


def extract_code(commit: str, folder: Path) -> None:
    packed = subprocess.run(["git", "archive", commit, "raftlog"], cwd=ROOT, check=True, capture_output=True)
    subprocess.run(["tar", "-x", "-C", folder], input=packed.stdout, check=True)


def run_writer(commit: str, kind: str, code: Path, folder: Path) -> None:
    """Run the writer in ``folder``, with the release's code ahead of this clone's on the path."""
    arguments = (
        ["tests.stored.write_on_ray", commit] if kind == "ray" else ["tests.stored.write_local", commit, kind]
    )
    path = os.pathsep.join(map(str, (code, ROOT, ROOT / "tests/ray")))
    ended = subprocess.run(
        [sys.executable, "-m", *arguments], cwd=folder, env=os.environ | {"PYTHONPATH": path}
    )
    if ended.returncode != (-signal.SIGKILL if kind == "killed" else 0):
        raise SystemExit(f"the writer of the fixture {kind!r} has failed with code {ended.returncode}")


def pack(folder: Path, target: Path) -> None:
    """Pack a folder with GNU tar, without the zeros of preallocated files."""
    with tempfile.TemporaryDirectory() as sparse:
        subprocess.run(["cp", "--archive", "--sparse=always", f"{folder}/.", sparse], check=True)
        options = ["--sparse", "--format=gnu", "--sort=name", "--owner=0", "--group=0", "--exclude=LOCK"]
        command = ["tar", *options, "--use-compress-program=xz -9e", "-cf", target, "."]
        subprocess.run(command, cwd=sparse, check=True)


def make(commit: str, kind: str) -> None:
    with tempfile.TemporaryDirectory() as code, tempfile.TemporaryDirectory() as folder:
        extract_code(commit, Path(code))
        run_writer(commit, kind, Path(code), Path(folder))

        level = json.loads(Path(folder, "manifest.json").read_text())["level"]
        target = DATA / f"level-{level}-{kind}.tar.xz"
        if target.exists():
            raise SystemExit(f"{target.name} exists, and a fixture is never replaced: see README.md")
        pack(Path(folder), target)
    print(f"{target.name}: {target.stat().st_size:,} bytes")


def main() -> None:
    parser = argparse.ArgumentParser(description="Write the fixtures of a release, with its own code.")
    parser.add_argument("commit")
    parser.add_argument("kinds", nargs="*", choices=KINDS, help="the default is all kinds")
    arguments = parser.parse_args()
    for kind in arguments.kinds or KINDS:
        make(arguments.commit, kind)


if __name__ == "__main__":
    main()
