"""Runs a writer on the laptop and a deployed pipeline in the cluster, and checks that both stay exact."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.kubernetes.rig.machines import until
from tests.machines.hosts import LAPTOP, attempt, on
from tests.machines.operator_steps import HEAD, wait_until_healthy

_PROGRAMS = Path(__file__).parent / "programs"


def start() -> None:
    on(HEAD, "echo only-for-test-hosts | raftlog users add ann")
    on(HEAD, "raftlog topics create numbers --partitions 6 && raftlog topics create copies")
    on(HEAD, "mkdir -p live && cat > live/live.py", given=(_PROGRAMS / "copy_numbers.py").read_bytes())
    assert "version 1 is running" in on(HEAD, "cd live && raftlog deploy live -- python live.py")
    on(LAPTOP, "cat > writer.py", given=(_PROGRAMS / "writer.py").read_bytes())
    on(LAPTOP, "touch acknowledged")
    start_writer()


def start_writer() -> None:
    """Start the writer with the laptop's raftlog. It continues after the numbers of any previous writer."""
    # A writer that was stopped may have stored one number whose acknowledgement it did not print.
    first = max((int(row[-1]) + 2 for row in _acknowledged()), default=0)
    write = f"venv/bin/python writer.py write {first} >> acknowledged 2> writer.log"
    on(LAPTOP, f"sudo systemd-run --unit=writer --uid=ray --same-dir sh -c 'exec {write}'")
    wait_for_writes()


def stop_writer() -> None:
    on(LAPTOP, "sudo systemctl stop writer")


def wait_for_writes() -> None:
    """Wait until every partition has acknowledged a record that was sent after this call began."""
    wanted = len(_acknowledged()) + 7

    def has_written() -> bool:
        assert attempt(LAPTOP, "systemctl is-active writer").returncode == 0, on(LAPTOP, "tail writer.log")
        return len(_acknowledged()) >= wanted

    until("the writer gets acknowledgements", has_written)


def check_records() -> int:
    """Assert that each acknowledged record is at its offset and in the copy, once. Return their number."""
    acknowledged = {row[1:] for row in _acknowledged()}
    assert acknowledged <= set(_read("numbers"))
    numbers = {row[-1] for row in acknowledged}
    until(
        "the pipeline has copied all records",
        lambda: numbers <= {row[-1] for row in _read("copies")},
        every_s=5,
    )
    return len(numbers)


def count_copies() -> int:
    return len(_read("copies"))


@contextlib.contextmanager
def event(name: str) -> Iterator[None]:
    """After the block, wait for the recovery, check the records, and print the longest pause."""
    wait_for_writes()
    first, began = len(_acknowledged()) - 1, time.monotonic()
    yield
    wait_for_writes()
    wait_until_healthy()
    wait_for_writes()
    count = check_records()
    pause = max(b - a for a, b in itertools.pairwise(float(row[0]) for row in _acknowledged()[first:]))
    took = time.monotonic() - began
    print(f"\n{name}: writes paused for {pause:.1f} s; all {count} records checked after {took:.0f} s")


def _acknowledged() -> list[tuple[str, ...]]:
    """Return the time, partition, offset and value of each acknowledged record."""
    return [tuple(line.split()) for line in on(LAPTOP, "cat acknowledged", is_logged=False).split("\n")[:-1]]


def _read(topic: str) -> list[tuple[str, ...]]:
    """Return the partition, offset and value of each record, and assert that no value is repeated."""
    on(LAPTOP, f"python writer.py read {topic} > records")
    rows = [tuple(line.split()) for line in on(LAPTOP, "cat records", is_logged=False).splitlines()]
    assert [value for value, count in Counter(row[-1] for row in rows).items() if count > 1] == []
    return rows
