"""Tests that the shards of ``make test`` together run every test file once."""

import argparse
import re
import subprocess
from types import SimpleNamespace

import pytest

from tools.pytest_shards import parse_fraction, pytest_ignore_collect
from tools.release.checkout import ROOT


def collected(paths, shard, shards):
    config = SimpleNamespace(getoption={"shard": (shard, shards)}.get, rootpath=ROOT)
    return [path for path in paths if pytest_ignore_collect(path, config) is None]


@pytest.mark.parametrize("shards", [1, 2, 8])
def test_each_test_file_is_in_one_shard(shards: int) -> None:
    files = sorted((ROOT / "tests/broker").rglob("test_*.py"))
    found = [collected(files, shard, shards) for shard in range(1, shards + 1)]
    assert all(found)
    assert sorted(path for each in found for path in each) == files


def test_every_shard_enters_all_folders() -> None:
    folders = [path for path in (ROOT / "tests").iterdir() if path.is_dir()]
    assert collected(folders, 1, 2) == collected(folders, 2, 2) == folders


def test_make_starts_every_shard() -> None:
    commands = subprocess.check_output(["make", "--dry-run", "quick", "SHARDS=3"], cwd=ROOT, text=True)
    assert sorted(re.findall(r"--shard=(\S+)", commands)) == ["1/3", "2/3", "3/3"]


@pytest.mark.parametrize("given", ["0/2", "3/2", "1", "a/b", ""])
def test_a_shard_that_does_not_exist_is_rejected(given: str) -> None:
    with pytest.raises(argparse.ArgumentTypeError, match="expected I/N"):
        parse_fraction(given)
