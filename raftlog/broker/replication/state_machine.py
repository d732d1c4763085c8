"""The replicated state machine behind a replica."""

from collections.abc import Sequence
from typing import Protocol, Self

from raftlog.raft.types import Entry
from raftlog.record.frame import Buffer


class StateMachine(Protocol):
    """A replicated state machine (see ``raftlog.state``)."""

    applied_index: int

    def apply(self, entry: Entry) -> object: ...

    def copy(self) -> Self: ...

    def snapshot(self) -> bytes: ...

    @classmethod
    def restore(cls, data: Buffer) -> Self: ...


def apply_unseen(staged: StateMachine, entries: Sequence[Entry]) -> None:
    """Apply newly appended entries to ``staged``, the leader's state including uncommitted entries.

    Entries that it has already applied are skipped.

    The Raft core appends some entries itself, such as configurations, and these do not pass through
    ``propose``.
    """
    if entries and staged.applied_index < entries[-1].index:
        for entry in entries:
            if entry.index > staged.applied_index:
                staged.apply(entry)
