"""The output of a job stays small on its node, and can be read without a gap across rotations."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from raftlog.deployment.on_ray import job_files
from raftlog.deployment.on_ray.job_files import read_chunk, remove_output, rotate_output
from raftlog.deployment.on_ray.job_output import JobOutput


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_files, "OUTPUT_BYTES_MAX", 100)


def lines(numbers: range) -> bytes:
    return b"".join(b"%04d\n" % each for each in numbers)


def reader(folder: Path, count: int) -> JobOutput:
    output = JobOutput("a", "node", count)
    output._fetch = lambda: read_chunk(folder, "a", output._position, count)
    return output


def test_the_output_stays_small_and_a_follower_misses_nothing(tmp_path: Path) -> None:
    follower, followed = reader(tmp_path, 1000), b""
    with open(tmp_path / "job-driver-a.log", "ab", buffering=0) as program:
        for start in range(0, 700, 7):
            program.write(lines(range(start, start + 7)))
            rotate_output(tmp_path, "a")
            followed += b"".join(follower.read())
            assert sum(each.stat().st_size for each in tmp_path.iterdir()) <= 200
            assert b"".join(reader(tmp_path, 15).read()) == lines(range(max(start - 8, 0), start + 7))
    assert followed == lines(range(700))


def test_a_follower_that_has_fallen_behind_is_told(tmp_path: Path) -> None:
    path, follower = tmp_path / "job-driver-a.log", reader(tmp_path, 10)
    path.write_bytes(lines(range(2)))
    assert b"".join(follower.read()) == lines(range(2))
    path.write_bytes(lines(range(100)))
    rotate_output(tmp_path, "a")
    notice, *rest = follower.read()
    assert b"390 bytes of output were deleted" in notice
    assert b"".join(rest) == lines(range(80, 100))


def test_only_the_files_of_the_ended_job_are_removed(tmp_path: Path) -> None:
    with subprocess.Popen(["true"]) as ended:
        pass
    (tmp_path / "jobs").mkdir()
    removed = ["job-driver-a1.log", "job-driver-a1.log.500", "jobs/supervisor-a1.log"]
    removed += [f"worker-ab-02000000-{ended.pid}.{each}" for each in ("out", "err", "out.1")]
    removed += [f"python-core-worker-ab_{ended.pid}.log", "python-core-driver-02000000ffff_7.log"]
    kept = ["job-driver-a10.log", "job-driver-a10.log.500", f"worker-cd-03000000-{ended.pid}.out"]
    kept += [f"worker-ef-02000000-{os.getpid()}.out", f"python-core-worker-ef_{os.getpid()}.log"]
    for name in removed + kept:
        (tmp_path / name).touch()
    for _ in range(2):
        remove_output(tmp_path, "a1", "02000000")
    assert {each.name for each in tmp_path.rglob("*") if each.is_file()} == set(kept)
    rotate_output(tmp_path, "a1")
    assert read_chunk(tmp_path, "a1", None, 5) is None
