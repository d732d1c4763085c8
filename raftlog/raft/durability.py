"""Tracks which appended entries, terms and votes are durable, and holds back messages that depend on them.

Every Append that is handed to storage has a sequence number, and storage confirms these numbers in order. A
confirmation does not prove that the entry at some index i is durable, because the log may have been truncated
and rewritten in the meantime::

    sequence 1   append (5, term 2)                 log: … (5,2)
    sequence 2   truncate at 5, append (5, term 3)  log: … (5,3)
    sequence 3   truncate at 5, append (5, term 2)  log: … (5,2)   ← the entry of sequence 1, written again:
                                                                  a crash now may leave (5,3) on disk

After a truncation at index i, earlier unconfirmed Appends therefore prove durability only up to i - 1. In the
example, sequence 1 proves index 4, and only sequence 3 proves index 5.
"""

from collections import deque

from raftlog.raft.types import Message


class Durability:
    """Tracks which of a node's writes storage has synced.

    The log is durable up to ``index``. ``term`` is the newest term whose term number and vote are durable.
    """

    __slots__ = (
        "_in_flight",
        "_waiting_messages",
        "confirmed",
        "index",
        "last_sequence",
        "messages_without_write",
        "term",
    )

    def __init__(self, index: int, term: int) -> None:
        self.index = index
        self.term = term
        self.last_sequence = 0
        """The sequence number of the last Append that was handed to storage."""
        self.confirmed = 0
        self._in_flight: deque[list[int]] = deque()
        """The writes that storage has not confirmed yet, oldest first, each as [sequence number, last index,
        term].

        The index and the term become durable when that write is synced.
        """
        self._waiting_messages: deque[tuple[int, Message]] = deque()
        self.messages_without_write: list[Message] = []
        """Messages that must wait until changes are durable which have not been handed to storage yet.

        :meth:`assign` ties them to the storage write (Append) that contains those changes.
        """

    def hold(self, message: Message) -> None:
        """Hold ``message`` back until all changes so far are durable."""
        self.messages_without_write.append(message)

    @property
    def is_idle(self) -> bool:
        """Whether storage has nothing left to sync and no message is being held back."""
        return self.confirmed == self.last_sequence and not self.messages_without_write

    def next_sequence(self, last_index: int, term: int) -> int:
        """Register a new Append and return its sequence number.

        Once that Append is synced, ``last_index`` and ``term`` are durable.
        """
        self.last_sequence += 1
        self._in_flight.append([self.last_sequence, last_index, term])
        return self.last_sequence

    def assign(self) -> list[Message]:
        """Tie the newly held messages to the latest storage write (Append), so that they are released when it
        is synced.

        If that write is already synced, the messages are returned instead, and can be sent immediately.
        """
        messages = self.messages_without_write
        self.messages_without_write = []
        if self.confirmed == self.last_sequence:
            return messages
        self._waiting_messages.extend((self.last_sequence, message) for message in messages)
        return []

    def confirm(self, sequence: int) -> list[Message]:
        """Record that storage has synced all Appends up to ``sequence``, and return the messages that were
        waiting for them.
        """
        if sequence > self.last_sequence:
            raise AssertionError(
                "storage confirmed a sequence number that was never issued", sequence, self.last_sequence
            )

        # This runs after every sync. For speed, both queues hold plain sequences, which begin with the
        # sequence number.
        flights = self._in_flight
        while flights and flights[0][0] <= sequence:
            _, index, term = flights.popleft()
            if index > self.index:
                self.index = index
            self.term = term
        if sequence > self.confirmed:
            self.confirmed = sequence

        released = []
        while self._waiting_messages and self._waiting_messages[0][0] <= sequence:
            _, message = self._waiting_messages.popleft()
            released.append(message)
        return released

    def truncate(self, index: int) -> None:
        """Record that the log was truncated from ``index`` on, so that those entries no longer count as
        durable.

        Writes that are still in flight no longer make those indexes durable either.
        """
        last = index - 1
        if self.index > last:
            self.index = last
        for flight in self._in_flight:
            _, flight_index, _ = flight
            if flight_index > last:
                flight[1] = last

    def reset(self, index: int) -> None:
        """Set the durable index to ``index``, after a durable snapshot at that index has replaced the log."""
        for flight in self._in_flight:
            flight[1] = index
        self.index = index
