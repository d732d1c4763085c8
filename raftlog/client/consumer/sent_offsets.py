"""A consumer's side of ``send_offsets``, which applies the rules of ``open_records`` and
``failed_transactions``.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

from raftlog.client.consumer.assigned_partition import AssignedPartition
from raftlog.client.consumer.assignment import Assignment
from raftlog.client.consumer.failed_transactions import FailedTransactions
from raftlog.client.consumer.group_membership import Membership, OwnedPositions, positions_of
from raftlog.client.consumer.open_records import Departures, Transaction
from raftlog.errors import StaleMember, TransactionAborted
from raftlog.record.types import TopicPartition

Positions: TypeAlias = Mapping[TopicPartition, tuple[int, int]]


class SentOffsets:
    """Decides whether a transaction may commit with one consumer's positions."""

    def __init__(self, member: Membership, assignment: Assignment) -> None:
        self._member = member
        self._assignment = assignment
        self._departures = Departures()
        self.failed: Final = FailedTransactions(assignment)
        assignment.on_read = self.failed.note_read
        self._rejected_id: str | None = None
        """The transactional id whose ``send_offsets`` has failed because the program had read on."""

    def note_leaving(self, partitions: Collection[AssignedPartition]) -> None:
        """Remember the open records of partitions that the consumer is giving up."""
        self._departures.drop_closed()  # A consumer without transactions would never forget deleted topics.
        self.failed.note_leaving(partitions)
        for partition in partitions:
            self._departures.add(partition.view, partition.open_records.transactions())

    def send(self, positions: Positions, transaction: Transaction) -> None:
        """Record that a transaction gets these positions.

        Raises:
            StaleMember: A partition has left with open records whose position this transaction lacks, or
                the program has read on after a failed transaction.
        """
        self._departures.check(transaction, self._member.group, self._member.epoch)
        if skipped := self.failed.skipped_by(transaction.transactional_id):
            self._rejected_id = transaction.transactional_id
            raise StaleMember(
                f"this consumer of group {self._member.group!r} has read on after a transaction failed, so "
                f"its offsets would skip that transaction's records in {skipped}",
                member_epoch=self._member.epoch,
                hint="abort the transaction, discard all uncommitted work, and call "
                "consumer.seek_to_committed(); do that after every abort, or call consumer.commit() directly "
                "after the abort to skip its records",
            )

        for name, (position, _) in positions.items():
            partition = self._assignment.partitions.get(name)
            if partition is not None:
                partition.open_records.note_sent(position, transaction)

    def check_plain_commit(self) -> None:
        """Raise StaleMember if a commit of the positions would skip the records of a rejected transaction."""
        if self._departures.has_raised:
            self._departures.drop_closed()
        self._forget_settled_rejection()

        is_after_departure = self._departures.has_raised and self._departures and self._has_open_records()
        if is_after_departure or self._rejected_id is not None:
            raise StaleMember(
                f"cannot commit the positions in group {self._member.group!r}: send_offsets has failed, and "
                "the commit would skip the records of that transaction",
                member_epoch=self._member.epoch,
            )

    def note_rejected(self) -> None:
        """Record that ``send_offsets`` is telling the program that it has lost partitions."""
        lost = self._member.lost
        views = self._assignment.views()
        if not lost:
            return

        if views <= lost:
            # Every partition starts at its committed offset again, so no seek is needed.
            for partition in self._assignment.partitions.values():
                partition.open_records.note_rewound(0)
            self._departures.clear()
        elif self._has_open_records():
            self._departures.add_lost(views & lost)

    def note_seek(
        self, partitions: Collection[AssignedPartition], *, is_discarding_all: bool, is_in_callback: bool
    ) -> None:
        """Forget the partitions that have left, if the program's seek shows that it has discarded its work.

        Before the error, a seek in some partitions may only be a retry of those, and so proves nothing.
        """
        self.failed.note_seek(partitions)
        self._forget_settled_rejection()
        # A callback's seek says nothing about the work that the loop around the poll still holds.
        if is_in_callback:
            return
        if is_discarding_all or (self._departures.has_raised and not self._has_open_records()):
            self._departures.clear()

    def _forget_settled_rejection(self) -> None:
        if self._rejected_id is not None and not self.failed.skipped_by(self._rejected_id):
            self._rejected_id = None

    def _has_open_records(self) -> bool:
        # Seeks usually go through the partitions in order, so the last ones are still open the longest.
        partitions = reversed(self._assignment.partitions.values())
        return any(partition.open_records.transactions() for partition in partitions)


@contextmanager
def sending_offsets(consumer: Any, transaction: Transaction) -> Iterator[OwnedPositions]:
    """Yield the consumer's group identity and positions, which the block adds to this transaction.

    Raises:
        ConfigError: The argument is not a consumer, or the consumer has no group, or has ``auto_commit``.
        StaleMember: The transaction must not commit with these positions.
    """
    if not hasattr(consumer, "_send_positions"):
        # A program's own object can offer ``member`` and ``positions_for_commit``. It then chooses the
        # offsets itself.
        yield positions_of(consumer)
        return

    rebalance = consumer._core.in_group
    rebalance.check_may_send_offsets()
    try:
        owned = positions_of(consumer)
    except StaleMember:
        rebalance.sent_offsets.note_rejected()
        raise

    consumer._send_positions(owned.positions, transaction)
    try:
        yield owned
    except TransactionAborted as error:
        # After a pause of the process, the coordinator is the first to know that the member was removed.
        if isinstance(error.__cause__, StaleMember):
            rebalance.sent_offsets.note_rejected()
        raise
