"""A pytest plugin that divides the test files among several pytest processes, which are called shards.

``make test`` uses this plugin instead of pytest-xdist, whose workers each import and collect every file. For
the quick tests in a new clone, that repeated work and the messages between the processes are a large part of
the cost. A file's shard depends only on its path, so the shards need not communicate.
"""

import argparse
import zlib
from pathlib import Path

import pytest


def parse_fraction(given: str) -> tuple[int, int]:
    """Return the two numbers of an option such as ``2/5``."""
    index, _, count = given.partition("/")
    if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
        raise argparse.ArgumentTypeError(f"expected I/N with I from 1 to N, such as 2/5, got {given!r}")
    return int(index), int(count)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        type=parse_fraction,
        default=(1, 1),
        metavar="I/N",
        help="collect only the I-th of N shards of the test files",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Return True for a test file of another shard, and otherwise None. False would override ``--ignore``."""
    if not collection_path.match("test_*.py"):
        return None
    shard, shards = config.getoption("shard")
    name = collection_path.relative_to(config.rootpath)
    return True if zlib.crc32(bytes(name)) % shards != shard - 1 else None
