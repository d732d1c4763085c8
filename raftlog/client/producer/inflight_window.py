"""The in-flight window of one partition: the batches that were sent but are not yet acknowledged or failed.

Idempotence (KIP-98) works as follows. The producer has an id from the cluster, and for each partition a
sequence number that counts records. The leader accepts only the batch that follows the last one. It responds
to a duplicate with the offset that the batch already has, and rejects a gap with OutOfOrderSequence. A batch
can therefore be resent, byte for byte, as often as needed. With up to five batches in flight (as many as the
leader remembers), retries preserve the order if they follow this rule::

    sent     1 2 3 4 5
    response . x . .        2 failed with a retriable error
                            -> send nothing until 3, 4, 5 are rejected (OutOfOrderSequence) or abandoned
    sent     2 3 4 5        -> then resend all failed batches in order, and only then new ones

If a batch fails permanently, it leaves a gap that no other batch can follow, and the window is *broken*. Once
all other batches have a response, the producer continues under its next epoch, with sequence numbers from 0.
The partition then rejects late copies of older batches (KIP-360). Only batches that are certainly not in the
log may move to the new epoch. A batch that may have been written would be duplicated (redpanda issue 3039),
so its caller gets an *indeterminate* error instead.

This module has no clock, no event loop and no threads.
"""

import enum
from bisect import insort
from collections.abc import Callable
from operator import attrgetter
from typing import Final, Generic, Protocol, TypeVar

from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.errors import DuplicateSequence, OutOfOrderSequence, RaftlogError, UnknownProducer
from raftlog.util.ensure import ensure

WINDOW_SIZE: Final = 5
"""The maximum number of batches in flight per partition. A leader remembers this many batches of each
producer.
"""


class Sent(Protocol):
    """The attributes of a batch that the in-flight window uses."""

    attempt: int
    deadline: float
    in_doubt_before_attempt: bool
    in_doubt: bool
    order: int

    def sequence_after(self) -> int: ...


class Verdict(enum.Enum):
    """What an error response means for its batch."""

    WRITTEN = "it is in the log, at an offset that the partition no longer remembers"
    RETRY = "send it again, as it is"
    RENEW = "it is certainly not in the log: send it under a new identity"
    FAIL = "tell the caller"


B = TypeVar("B", bound=Sent)
_order: Callable[[Sent], int] = attrgetter("order")


class InflightWindow(Generic[B]):
    """The batches of one partition that were sent but are not yet acknowledged or failed.

    The module's docstring explains the rules for retries.
    """

    __slots__ = (
        "_acknowledged",
        "_newest_order",
        "draining",
        "has_sequence_gap",
        "identity",
        "in_flight",
        "inherited",
        "next_sequence",
        "retry",
        "size",
    )

    def __init__(self, size: int = WINDOW_SIZE) -> None:
        ensure(
            1 <= size <= WINDOW_SIZE,
            "the window size must be from 1 to 5, because a leader remembers five batches",
        )
        self.size = size
        self.in_flight: list[B] = []
        """The batches that were sent and are waiting for a response, in order."""
        self.retry: list[B] = []
        """The batches that have to be resent, in order."""
        self.draining = False
        """True after a batch has failed. Nothing is sent until all other in-flight batches have a
        response.
        """
        self.has_sequence_gap = False
        """True if the sequence has a gap, so that the window must continue under a new identity."""
        self.identity: Identity | None = None
        self.next_sequence = 0
        self.inherited = False
        """True if the producer id was reused from an earlier producer, and no batch of this producer has been
        acknowledged yet.
        """
        self._acknowledged = False
        self._newest_order = 0
        """The ``order`` of the newest batch."""

    def unresolved(self) -> list[B]:
        """Return all batches of the window, the oldest first."""
        return sorted([*self.in_flight, *self.retry], key=_order)

    @property
    def has_acknowledged(self) -> bool:
        """Whether the partition has acknowledged batches of this identity."""
        return self.identity is not None and self._acknowledged

    def begin(self, identity: Identity, sequence: int = 0) -> None:
        """Start using a producer identity, whose next sequence number in this partition is ``sequence``."""
        ensure(not self.in_flight, "no batch of the old identity may be in flight")
        ensure(not self.retry, "no batch of the old identity may await a retry")
        self.identity = identity
        self.next_sequence = sequence
        self.inherited = sequence > 0
        self._acknowledged = False
        self.draining = self.has_sequence_gap = False

    def end(self) -> None:
        """Drop the producer identity once none of its batches is outstanding. :meth:`begin` must be called
        next.
        """
        ensure(not self.in_flight, "an identity cannot end while batches are in flight")
        ensure(not self.retry, "an identity cannot end while batches await a retry")
        self.identity = None

    def may_resend(self) -> bool:
        """Return whether the first batch in ``retry`` may be sent now."""
        return bool(self.retry) and not self.draining and not self.has_sequence_gap

    def may_send_new(self) -> bool:
        """Return whether a new batch may be sent now."""
        if self.retry or self.draining or self.has_sequence_gap:
            return False
        # Limit the distance from the oldest batch, not the number in flight. Otherwise, if only one response
        # were late, the leader could accept five later batches and forget the offset of the late one.
        return not self.in_flight or self._newest_order + 1 - self.in_flight[0].order < self.size

    def sent_new(self, batch: B) -> None:
        """Record that a batch is being sent for the first time, with ``next_sequence`` as its sequence
        number.
        """
        ensure(
            not (self.retry or self.draining or self.has_sequence_gap),
            "a new batch must not be sent while the window is resending, recovering or broken",
        )
        self._newest_order += 1
        batch.order = self._newest_order
        self.next_sequence = batch.sequence_after()
        self._sent(batch)

    def resend(self) -> B:
        """Move the oldest failed batch back in flight, and return it for resending."""
        ensure(self.may_resend(), "the window is recovering")
        batch = self.retry.pop(0)
        self._sent(batch)
        return batch

    def _sent(self, batch: B) -> None:
        ensure(not self.in_flight or self.in_flight[-1].order < batch.order, "batches must be sent in order")
        batch.attempt += 1
        batch.in_doubt_before_attempt = batch.in_doubt
        batch.in_doubt = True
        self.in_flight.append(batch)

    def acknowledged(self, batch: B) -> None:
        """Remove a batch that the leader has acknowledged."""
        self.in_flight.remove(batch)
        self.inherited = False
        self._acknowledged = True
        if not self.in_flight:
            self.draining = False

    def refused(self, batch: B, error: RaftlogError, *, renewable: bool = True) -> Verdict:
        """Handle an error response, and return what to do with the batch (see :func:`judge`).

        The batch stays in the window only if it will be resent.
        """
        oldest = self._is_oldest(batch)
        self.in_flight.remove(batch)
        # The batch may be in the log if an earlier attempt, or this error, leaves that open.
        batch.in_doubt = batch.in_doubt_before_attempt or error.indeterminate

        verdict = judge(
            error,
            oldest=oldest,
            broken=self.has_sequence_gap,
            in_doubt=batch.in_doubt,
            renewable=renewable,
            inherited=self.inherited,
        )

        # A batch that fails for good, or moves to a new producer epoch (RENEW), leaves a gap in the sequence
        # numbers, which breaks the window. While it is draining, nothing is sent until all batches in flight
        # have a response.
        if verdict is Verdict.FAIL:
            self.has_sequence_gap = True
        elif verdict in (Verdict.RETRY, Verdict.RENEW):
            insort(self.retry, batch, key=_order)
            self.draining = True
            self.has_sequence_gap = self.has_sequence_gap or verdict is Verdict.RENEW
        self._stop_draining_if_empty()
        return verdict

    def give_up(self, batch: B) -> None:
        """Remove a batch that has failed permanently. This leaves a sequence gap, and later responses to it
        are ignored.
        """
        if batch in self.in_flight:
            self.in_flight.remove(batch)
        else:
            self.retry.remove(batch)
        batch.attempt += 1
        self.has_sequence_gap = True
        self._stop_draining_if_empty()

    def abandon_in_flight(self) -> None:
        """Stop waiting for responses, and queue all in-flight batches for resending. They may have been
        written.
        """
        for batch in self.in_flight:
            batch.attempt += 1  # makes a late response to the abandoned attempt stale
        self.retry = sorted([*self.retry, *self.in_flight], key=_order)
        self.in_flight = []
        self._stop_draining_if_empty()

    def needs_identity(self) -> bool:
        """Return whether :meth:`begin` must be called before anything can be sent."""
        return not self.in_flight and (self.has_sequence_gap or self.identity is None)

    def dissolve(self) -> tuple[list[B], list[B]]:
        """Empty a broken window that has nothing in flight.

        Return two ordered lists: the batches that are certainly not in the log, and the batches that may be.
        """
        ensure(self.has_sequence_gap, "only a broken window is dissolved")
        ensure(not self.in_flight, "a window cannot be dissolved while batches are in flight")
        movable = [batch for batch in self.retry if not batch.in_doubt]
        doubtful = [batch for batch in self.retry if batch.in_doubt]
        self.retry = []
        self.identity = None
        self._stop_draining_if_empty()
        return movable, doubtful

    def _is_oldest(self, batch: B) -> bool:
        return not any(other.order < batch.order for other in [*self.in_flight, *self.retry])

    def _stop_draining_if_empty(self) -> None:
        if not self.in_flight:
            self.draining = False


def judge(
    error: RaftlogError,
    *,
    oldest: bool,
    broken: bool,
    in_doubt: bool,
    renewable: bool = True,
    inherited: bool = False,
) -> Verdict:
    """Decide what an error response means for its batch.

    Args:
        error: The error in the response.
        oldest: Whether every earlier batch of the window has been acknowledged or has failed.
        broken: Whether an earlier batch has failed permanently.
        in_doubt: Whether an earlier attempt may have written the batch.
        renewable: Whether the batch may be resent under another identity, which is not allowed in a
            transaction.
        inherited: Whether all acknowledged batches of this identity came from an earlier producer.
    """
    if isinstance(error, DuplicateSequence):
        return Verdict.WRITTEN
    if isinstance(error, (OutOfOrderSequence, UnknownProducer)) and (broken or not oldest):
        # The previous batch failed, so this one arrived after a sequence gap. UnknownProducer means the same
        # if the failed batch was the producer's first.
        return Verdict.RETRY
    if isinstance(error, UnknownProducer) or (isinstance(error, OutOfOrderSequence) and inherited):
        # Either the partition has forgotten this producer after a long idle time (KIP-360), or it has lost an
        # earlier producer's writes (after ``raftlog recover``, or a restore of old data). This producer
        # should not report that loss.
        return Verdict.RENEW if renewable and not in_doubt else Verdict.FAIL
    # OutOfOrderSequence for the oldest batch means that the log has lost records which it acknowledged to
    # this producer. That error is not retriable.
    return Verdict.RETRY if error.retriable else Verdict.FAIL
