"""A Hypothesis state machine compares the store with a list: append, truncate, commit, flush, snapshot,
drop a prefix, crash, stop."""

import random
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftlog.raft.types import Entry, HardState
from raftlog.record.frame import FrameKind, iter_frames
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from simulator.environment.disk import CrashMode, SimDisk
from simulator.environment.loop import SimLoop
from tests.random_inputs import examples
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, contents, snapshot_at, spec

SIZES = st.lists(st.sampled_from([70, 300, 1500, 2100, 5000]), min_size=1, max_size=4)

FIRST = st.sampled_from([FrameKind.BATCH, FrameKind.BATCH, FrameKind.NOOP, FrameKind.SEGMENT_END])


class Machine(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.loop = SimLoop(1)
        self.disk = SimDisk(random.Random(1))
        self.model: list[bytes] = []
        """The expected frames. Element i has index i + 1, and dropped prefixes stay in the list."""
        self.committed = 0
        self.term = 1
        self.run(self.open(create=True))

    def run(self, work: Any) -> Any:
        task = self.loop.run_as("broker", work)
        self.loop.run_until(task.done, 60.0)
        return task.result()

    async def open(self, *, create: bool = False) -> None:
        self.store = await BrokerStore.open(self.disk, SMALL, disk_id=DISK_ID)
        if create:
            await self.store.create(spec(1))
        assert not self.store.lost
        assert not self.store.damaged
        self.log = self.store.logs[1]
        assert self.log.last_index == len(self.model)
        assert self.log.hard_state.term in (self.term, 0)
        self.log.set_committed(self.committed)

    @rule(sizes=SIZES, back=st.integers(0, 4), first=FIRST)
    def append(self, sizes: list[int], back: int, first: FrameKind) -> None:
        """Append entries, sometimes those of a new leader that replace uncommitted ones."""
        index = max(self.committed + 1, self.log.last_index + 1 - back)
        if index <= self.log.last_index:
            self.term += 1
        entries: list[Entry] = []
        for size in sizes:
            kind = FrameKind.BATCH if entries else first
            previous = entries[-1] if entries and entries[-1].kind == FrameKind.BATCH else None
            if entries and previous is None:
                break
            entry = Writer(self.log).entry(self.term, index=index, size=size, kind=kind, previous=previous)
            entries.append(entry)
            index += 1
        self.run(append(self.store, self.log, entries, HardState(self.term, 0, self.committed)))
        self.model[entries[0].index - 1 :] = [bytes(e.frame) for e in entries]

    @rule(part=st.floats(0, 1))
    def commit(self, part: float) -> None:
        self.committed += int((self.log.last_index - self.committed) * part)
        self.log.set_committed(self.committed)

    @rule()
    def flush(self) -> None:
        self.run(self.store.flush())
        assert self.log.flushed_index == self.committed

    @precondition(lambda self: self.committed >= self.log.tail.first_index)
    @rule()
    def snapshot(self) -> None:
        self.log.save_snapshot(snapshot_at(self.log, self.committed))

    @precondition(lambda self: bool(self.log.snapshots))
    @rule(part=st.floats(0, 1))
    def drop_prefix(self, part: float) -> None:
        self.run(self.log.drop_prefix(int(self.log.last_index * part)))

    @rule(mode=st.sampled_from(CrashMode))
    def crash(self, mode: CrashMode) -> None:
        self.loop.kill("broker")
        self.disk = self.disk.crash(mode)
        self.run(self.open())

    @rule()
    def stop_and_start(self) -> None:
        self.run(self.store.close())
        report = self.run(verify_files(self.disk.copy()))
        assert not report.problems, report.problems
        self.run(self.open())

    @rule(part=st.floats(0, 1), bytes_max=st.sampled_from([1, 500, 5000]))
    def read(self, part: float, bytes_max: int) -> None:
        log = self.log
        offset = log.start_offset + int((log.end_offset - log.start_offset) * part)
        found = b"".join(self.run(log.read(offset, log.last_index, bytes_max)))
        indexes = [header.index for header, _ in iter_frames(found)]
        if indexes:
            assert found == b"".join(self.model[indexes[0] - 1 : indexes[-1]])
        else:
            assert offset == log.end_offset

    @invariant()
    def agrees(self) -> None:
        log = self.log
        assert self.run(contents(log)) == self.model[log.first_index - 1 :]
        assert log.first_index - 1 <= log.flushed_index <= self.committed

    def teardown(self) -> None:
        self.run(self.store.close())
        self.loop.close()


Machine.TestCase.settings = settings(
    max_examples=examples(40), stateful_step_count=25, deadline=None, suppress_health_check=list(HealthCheck)
)
test_machine = pytest.mark.slow(Machine.TestCase)
