"""Keeps a transaction from committing results without the offsets of the records that they came from.

A record is *open* from the moment when the program receives it, until its position is committed or the
program rewinds the partition. If a partition moves to another member with open records, that member
processes them again. This consumer's transaction would then write their results a second time, because
``send_offsets`` covers only the partitions that the consumer still holds.

raftlog cannot see whether the program still holds such results. ``send_offsets`` therefore raises StaleMember
until the program's own calls show that it has discarded them:

- It calls ``seek_to_committed()`` without arguments, outside the callbacks of a rebalance.
- After the error, it rewinds every partition that has open records.
- It rewinds the partition before it leaves, for example in ``on_revoked``.
- It has been told that it has lost all its partitions.

Only the consumer's thread or task uses the objects of this module.
"""

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple, Protocol

from raftlog.client.cluster.handle import listed
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import StaleMember

_HINT: Final = (
    "abort the transaction, discard all uncommitted work, and call consumer.seek_to_committed(); to avoid "
    "this error, send the offsets of each poll before the next one, also if you skip its records, or call "
    "consumer.seek_to_committed(partitions) in an on_revoked that drops their records"
)


class Transaction(Protocol):
    """A transaction that was given a consumer's positions."""

    @property
    def has_committed(self) -> bool: ...
    @property
    def transactional_id(self) -> str | None: ...


class SentRecords(NamedTuple):
    """Open records whose position was sent to a transaction."""

    start: int
    end: int
    transaction: Transaction


class OpenRecords:
    """The open records of one partition, as at most two ranges of offsets.

    Each range begins at a record, and ends directly after one. It would otherwise include transaction
    markers, and a program that commits or seeks by its records' offsets could never close it.
    """

    __slots__ = ("end", "sent", "start")

    def __init__(self) -> None:
        self.sent: SentRecords | None = None
        self.start: int | None = None
        """The first record that was returned after those in ``sent``, or None if there is none."""
        self.end = 0

    def transactions(self) -> set[Transaction | None]:
        """Return the transactions that have the position of open records, and None if some are in none."""
        found: set[Transaction | None] = set()
        if self.sent is not None and not self.sent.transaction.has_committed:
            found.add(self.sent.transaction)
        if self.start is not None:
            found.add(None)
        return found

    def has_any_before(self, offset: int) -> bool:
        """Return whether a record before this offset is open."""
        sent = self.sent
        if sent is not None and not sent.transaction.has_committed and sent.start < offset:
            return True
        return self.start is not None and self.start < offset

    def note_sent(self, position: int, transaction: Transaction) -> None:
        """Record that a transaction has got this position."""
        sent = self.sent
        if sent is not None and sent.transaction.has_committed:
            sent = None

        if self.start is not None and self.start < position:
            start = self.start if sent is None else min(sent.start, self.start)
            self.sent = SentRecords(start, min(self.end, position), transaction)
            self.start = None if self.end <= position else position
        elif sent is not None:
            self.sent = sent._replace(transaction=transaction)
        else:
            self.sent = None

    def note_committed(self, offset: int) -> None:
        """Close the records before an offset that was committed outside a transaction."""
        sent = self.sent
        if sent is not None:
            self.sent = None if sent.end <= offset else sent._replace(start=max(sent.start, offset))
        if self.start is not None:
            self.start = None if self.end <= offset else max(self.start, offset)

    def note_rewound(self, offset: int) -> None:
        """Close the records from an offset on, because the consumer will return them again."""
        sent = self.sent
        if sent is not None:
            self.sent = None if offset <= sent.start else sent._replace(end=min(sent.end, offset))
        if self.start is not None and offset <= self.start:
            self.start = None
        self.end = min(self.end, offset)


class Departures:
    """The partitions that have left a consumer with open records, since it last discarded its work."""

    def __init__(self) -> None:
        self._transactions: dict[PartitionView, set[Transaction | None]] = {}
        """For each partition, the result of :meth:`OpenRecords.transactions` when it left."""
        self.has_raised = False
        """True if ``send_offsets`` has raised StaleMember, and the program has yet to discard its work."""

    def __bool__(self) -> bool:
        return bool(self._transactions)

    def add(self, view: PartitionView, transactions: Collection[Transaction | None]) -> None:
        """Record that a partition is leaving, whose open records are in these transactions."""
        if not transactions:
            return
        # If the partition has left before, and those records are still open, then no transaction can cover
        # both departures. One entry stands for them all, so that the set cannot grow.
        has_earlier = bool(_still_open(self._transactions.get(view, ())))
        self._transactions[view] = {None} if has_earlier else set(transactions)

    def add_lost(self, views: Iterable[PartitionView]) -> None:
        """Record that ``send_offsets`` has failed because these partitions are lost, and others are not.

        A program that discards its work and polls again would skip its records in the other partitions.
        """
        for view in views:
            self._transactions[view] = {None}
        self.has_raised = True

    def check(self, transaction: Transaction, group: str, member_epoch: int) -> None:
        """Raise StaleMember unless this transaction has the position of all open records that have left."""
        if not self._transactions:
            return
        self.drop_closed()

        views = [view for view, found in self._transactions.items() if found != {transaction}]
        if views:
            self.has_raised = True
            names = listed(sorted(f"{view.topic}[{view.index}]" for view in views))
            raise StaleMember(
                f"group {group!r} has taken {names} from this consumer before the records that it returned "
                "from there were committed, so the next owner processes them again",
                member_epoch=member_epoch,
                hint=_HINT,
            )

    def clear(self) -> None:
        """Forget all partitions, because the program has discarded its work."""
        self._transactions = {}
        self.has_raised = False

    def drop_closed(self) -> None:
        """Forget the records that have been committed since, and those that can have no next owner."""
        for view, found in list(self._transactions.items()):
            remaining = _still_open(found)
            if remaining and not view.deleted:
                self._transactions[view] = remaining
            else:
                del self._transactions[view]


def _still_open(transactions: Iterable[Transaction | None]) -> set[Transaction | None]:
    return {each for each in transactions if each is None or not each.has_committed}
