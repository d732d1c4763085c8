"""Keeps a loop from committing past the records of a transaction that has failed.

After a failed transaction, a program may repeat it with the records that it holds, seek back, or skip the
records with ``commit()``. If it requests more records instead, it has probably dropped the earlier ones, and
its next transaction would commit their offsets without any results. ``send_offsets`` then raises StaleMember.
raftlog does not seek back by itself, because a program that still holds the records would write them twice.

A transaction can fail before ``send_offsets`` has connected it with a consumer. Each failure is therefore
announced to all group members of the process, and matters only to those that are later passed to a
transaction with the same transactional id.
"""

import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from raftlog.client.cluster.handle import listed
from raftlog.client.consumer.assigned_partition import AssignedPartition
from raftlog.client.consumer.assignment import Assignment

_watchers: Final[set[weakref.ref[FailedTransactions]]] = set()
"""Unlike a WeakSet, a plain set can be copied while another thread adds to it."""


def announce_failure(transactional_id: str) -> None:
    """Notify this process's group members that a transaction has failed. Thread-safe."""
    for reference in _watchers.copy():
        watcher = reference()
        if watcher is not None:
            watcher.note_failure(transactional_id)


@dataclass(slots=True)
class _Failure:
    ends: dict[AssignedPartition, int]
    """Where the open records (see ``open_records``) ended when the transaction failed."""
    has_read_on: bool = False

    def unsettled(self) -> dict[AssignedPartition, int]:
        """Return the partitions in which some of those records are still open."""
        return {
            partition: end
            for partition, end in self.ends.items()
            if partition.open_records.has_any_before(end)
        }


class FailedTransactions:
    """Tracks which of one consumer's records were open when a transaction failed.

    Only :meth:`note_failure` is thread-safe.
    """

    def __init__(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._announced: dict[str, None] = {}
        """The transactional ids that have had a failure since the consumer was last used."""
        self._failures: dict[str, _Failure] = {}
        self._awaits_read = False
        _watchers.add(weakref.ref(self, _watchers.discard))

    def note_failure(self, transactional_id: str) -> None:
        """Record that a transaction has failed."""
        self._announced[transactional_id] = None
        self._assignment.reader = None  # An iterator then calls ``note_read`` before its next record.

    def note_read(self) -> None:
        """Record that the program requests more records."""
        if self._announced:
            self._adopt_announced()
        if self._awaits_read:
            for failure in self._failures.values():
                failure.has_read_on = True
            self._awaits_read = False

    def note_seek(self, partitions: Iterable[AssignedPartition]) -> None:
        """Stop tracking the partitions in which the program has dealt with a failure by seeking.

        Any seek directly after the failure does that. Once the program has read on, it may only be rewinding
        its later records, so the seek must go back to the first open record.
        """
        self._adopt_announced()
        for partition in partitions:
            for failure in self._failures.values():
                end = failure.ends.get(partition, 0)
                if not (failure.has_read_on and partition.open_records.has_any_before(end)):
                    failure.ends.pop(partition, None)

    def note_leaving(self, partitions: Iterable[AssignedPartition]) -> None:
        """Stop tracking partitions whose next owner reads their open records again."""
        self._adopt_announced()
        for partition in partitions:
            for failure in self._failures.values():
                failure.ends.pop(partition, None)

    def skipped_by(self, transactional_id: str | None) -> str:
        """Name the partitions in which a transaction with the present positions would skip records.

        If there are none, the failure is forgotten, because the transaction now accounts for its records.
        """
        self._adopt_announced()
        if transactional_id is None or transactional_id not in self._failures:
            return ""
        failure = self._failures[transactional_id]
        if failure.has_read_on and (unsettled := failure.unsettled()):
            return listed(sorted(str(partition.view) for partition in unsettled))
        del self._failures[transactional_id]
        return ""

    def _adopt_announced(self) -> None:
        """Note which records are open. The consumer has returned none since the failures were announced."""
        for transactional_id in list(self._announced):
            ends = {
                partition: partition.open_records.end
                for partition in self._assignment.partitions.values()
                if partition.open_records.transactions()
            }
            earlier = self._failures.get(transactional_id)
            has_read_on = earlier is not None and earlier.has_read_on and bool(earlier.unsettled())
            if ends:
                self._failures[transactional_id] = _Failure(ends, has_read_on)
                self._awaits_read = True
            # The id is removed last, so that the next call repeats an interrupted one.
            self._announced.pop(transactional_id, None)
