"""Checks that the counting of work sees each kind of growth, and ignores the work of the test itself."""

import asyncio
import random

import pytest

import raftlog
from simulator.environment.bucket import SimStore
from simulator.environment.disk import SimDisk
from tests.growth.counting import Work, assert_flat, counted


def work_of(expression: str, size: int) -> Work:
    """Count an expression over ``items``, compiled as if it were part of raftlog."""
    function = eval(compile(f"lambda items: {expression}", raftlog.__file__, "eval"))
    items = list(range(size))
    with counted() as work:
        function(items)
        [each for each in items if each < 0]
    return work


def test_constant_work_is_flat_and_repeats_exactly() -> None:
    assert_flat(work_of("items[-1]", 10), work_of("items[-1]", 5_000))
    assert work_of("[-each for each in items]", 500) == work_of("[-each for each in items]", 500)


@pytest.mark.parametrize(
    ("expression", "measure"),
    [
        ("[each for each in items if each < 0]", "lines"),
        ("__import__('heapq').nsmallest(2, items)", "lines"),
        ("len(tuple(items))", "allocated_bytes"),
    ],
)
def test_scans_and_copies_are_reported_with_their_function(expression: str, measure: str) -> None:
    with pytest.raises(AssertionError, match=rf"(?s){measure} grew.* in __init__.py:1 <lambda>"):
        assert_flat(work_of(expression, 10), work_of(expression, 5_000))


def test_bytes_for_disks_and_object_stores_are_counted() -> None:
    with counted() as work:
        asyncio.run(SimDisk().replace_file("file", bytes(100)))
        SimStore(random.Random(0), lambda: 0).write("object", bytes(30))
    assert (work.written_bytes, work.uploaded_bytes) == (100, 30)
    # The simulated disk shares the watchdog with the real one. Its own lines are not counted.
    assert all(name.startswith("storage/disk_watchdog.py") for name in work.lines_by_function)
