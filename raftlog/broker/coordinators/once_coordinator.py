"""The rules by which a transaction coordinator lets an id of ``log.once`` commit at most once.

Such an id is a transactional id with the prefix ``raftlog.once/``. Each run of a block is an *attempt*, which
opens the id and then runs one ordinary transaction::

    (unknown) --OpenOnceId--> an attempt holds the id --commit, all markers, CloseOnceId--> committed
        ^                       |   ^          |                                               |
        |                       +---+          | its producer aborts, or has sent nothing:     |
        |            a new attempt fences it   | CloseOnceId                                   |
        +--------------------------------------+-------------------------------ExpireOnceIds---+

The records of at most one attempt are committed, for these reasons:

- *Checking and fencing are one decision.* :meth:`OnceCoordinator.open_once` reads the staged state, in which
  the earlier attempt's commit is either decided, or is ruled out by the command that the same call returns. A
  request that has to wait is decided again from the start.
- *A repeat is reported only after the commit is durable*, like every response that logs no command.
- *A commit is final.* Only CloseOnceId can follow PREPARE_COMMIT, and only ExpireOnceIds removes the id after
  that. PackOnceIds keeps the id, and ``TransactionsState.check_command`` rejects everything else.
- *An id without a commit can be dropped at any time.* No producer id and epoch are ever given out twice, so
  an earlier attempt cannot be mistaken for the one that opens the id next.

Partitions remember every producer id for a day, and at most 100,000 of them. If each block had its own,
blocks would crowd out other producers and the ids of queue tasks. The leader therefore passes the producer id
of a finished attempt on to the next one, with a higher epoch. To a partition, these attempts look like the
transactions of one producer.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Final

from raftlog.broker.coordinators.transaction_coordinator import (
    TRANSACTION_TIMEOUT_MS_MAX,
    Decision,
    NeedsProducerId,
    Participants,
    TransactionCoordinator,
    has_expired,
)
from raftlog.errors import ConfigError, InvalidTransaction, ProducerFenced, TooManyOnceIds
from raftlog.state.transactions import (
    Cause,
    CloseOnceId,
    Command,
    ExpireOnceIds,
    Identity,
    OpenOnceId,
    PackOnceIds,
    Phase,
    PutTransaction,
    RemoveTransaction,
    Target,
    Transaction,
    TransactionsState,
)
from raftlog.util.names import ONCE_PREFIX

PACK_AFTER_MS: Final = 5 * 60_000
"""How long a committed id keeps the identity of its attempt. An attempt that repeats its commit any later
gets ProducerFenced, and learns the outcome by running the block again.
"""
PACKED_PER_SCAN_MAX: Final = 10_000
"""Limits the pause when many ids are due at once, as after an upgrade, to a few tens of milliseconds."""


class OnceCoordinator(TransactionCoordinator):
    """A transaction coordinator that also serves ``log.once``. Other ids follow the base class's rules."""

    def __init__(self, term: int, since_ms: int, *, timeout_ms_max: int = TRANSACTION_TIMEOUT_MS_MAX) -> None:
        super().__init__(term, since_ms, timeout_ms_max=timeout_ms_max)
        self._spare_identities: list[Identity] = []
        """Unused epochs of the producer ids of finished attempts. The list is not replicated, so no other
        leader can give out the same ones.
        """

    def open_once(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        timeout_ms: int,
        ids_max: int,
        new_producer_id: int | None = None,
    ) -> Decision:
        """Open an id for a new attempt and fence the previous one, unless the id has committed.

        Args:
            ids_max: How many ids of ``log.once`` this partition may hold.

        Returns:
            The decision, whose ``answer`` is the attempt's producer id and epoch, or None if the id has
            committed.

        Raises:
            TooManyOnceIds: The id is new, and the partition has no room for it.
            ConcurrentTransactions, ConfigError, NeedsProducerId: As for :meth:`TransactionCoordinator.init`.
        """
        if not transactional_id.startswith(ONCE_PREFIX):
            raise ConfigError(f"an id of log.once must begin with {ONCE_PREFIX!r}, got {transactional_id!r}")
        self._check_settings(transactional_id, timeout_ms)

        if state.has_committed_once(transactional_id):
            return Decision()
        if transactional_id not in state.once_attempts and state.once_id_count >= ids_max:
            raise TooManyOnceIds(
                f"cannot begin {transactional_id!r}: its coordinator already holds {state.once_id_count:,} "
                "ids of log.once, which is its share of once_ids_max"
            )

        # Reuse the producer id of a finished attempt if there is one, because partitions remember only a
        # limited number of producer ids.
        if self._spare_identities and transactional_id not in state.transactions:
            first = self._first_state(transactional_id, self._spare_identities.pop(), timeout_ms, now_ms)
            return Decision(OpenOnceId(first), first.identity)

        decision = super().init(
            state, now_ms, transactional_id, timeout_ms, expected=None, new_producer_id=new_producer_id
        )
        if decision.error is not None:
            return decision  # The open attempt is aborted first, and then this request is decided again.
        assert isinstance(decision.command, PutTransaction), decision
        return decision._replace(command=OpenOnceId(decision.command.transaction))

    def reuse_producer_id(self, closed: Transaction) -> None:
        """Offer the producer id of an attempt to later attempts. Its CloseOnceId must have been applied."""
        # The cause of an abort may be that a partition rejects this producer id, which would then fail one
        # attempt after another.
        if closed.ended is None or closed.ended.commit:
            with suppress(NeedsProducerId):  # The producer id has no epoch left, or predates a recovery.
                self._spare_identities.append(self._next_identity(closed, None))

    def expired_once_ids(self, state: TransactionsState, before_ms: int) -> list[Command]:
        """Return the command that forgets the ids that were committed before this log time, if there are
        any.
        """
        oldest_ms = state.committed_once.oldest_ms()
        return [ExpireOnceIds(before_ms)] if oldest_ms is not None and oldest_ms < before_ms else []

    def abandoned_attempts(self, state: TransactionsState, now_ms: int, before_ms: int) -> list[Command]:
        """Return the commands that delete the attempts that have been unused since ``before_ms``.

        An attempt is also kept for its transaction timeout, so that a very short expiry does not fence blocks
        that have yet to send their first record.
        """
        attempts = map(state.transaction, state.once_attempts)
        return [
            RemoveTransaction(attempt.transactional_id)
            for attempt in attempts
            if has_expired(attempt, min(before_ms, now_ms - attempt.timeout_ms))
        ]

    def ids_to_pack(self, state: TransactionsState, now_ms: int) -> list[Command]:
        """Return the command that packs the ids whose attempts no longer matter, if there are any."""
        oldest = islice(state.committed_once.commits(), PACKED_PER_SCAN_MAX)
        count = sum(commit.time_ms < now_ms - PACK_AFTER_MS for commit in oldest)
        return [PackOnceIds(count)] if count else []

    # -- the base class's decisions, as far as they differ for an id of log.once -----------------------------

    def init(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        timeout_ms: int,
        expected: Identity | None = None,
        new_producer_id: int | None = None,
    ) -> Decision:
        """Open an ordinary transactional id. Raise ConfigError for an id with the reserved prefix."""
        if transactional_id.startswith(ONCE_PREFIX):
            raise ConfigError(
                f"transactional ids that begin with {ONCE_PREFIX!r} are reserved for log.once, got "
                f"{transactional_id!r}"
            )
        return super().init(state, now_ms, transactional_id, timeout_ms, expected, new_producer_id)

    def enlist(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        partitions: Iterable[Target] = (),
        groups: Iterable[str] = (),
        topics_version: int = 0,
        *,
        is_classic: bool = False,
    ) -> Decision:
        """Add partitions to a transaction, unless it is an attempt that has lost its id."""
        # An attempt is one run of a ``log.once`` block. Its id is closed if it has committed or was released,
        # so that no attempt holds it.
        if _is_closed(state, transactional_id):
            raise _lost_id_error(state, transactional_id)
        if transactional_id in state.once_attempts:
            attempt = state.transaction(transactional_id)
            if attempt.phase is Phase.EMPTY and self._predates_forced_recovery(attempt):
                # The recovery may have lost this attempt's earlier enlistments. It would then commit only
                # some of its records, and use up the id.
                raise ProducerFenced(
                    f"{transactional_id!r} was opened before data was lost in a forced recovery",
                    hint="run the block again",
                )
        return super().enlist(
            state,
            now_ms,
            transactional_id,
            identity,
            partitions,
            groups,
            topics_version,
            is_classic=is_classic,
        )

    def end(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        commit: bool,
        new_producer_id: int | None = None,
        *,
        markers_written: bool = False,
        next_participants: Participants | None = None,
        topics_version: int = 0,
    ) -> Decision:
        """Commit or abort a transaction, as the base class does.

        An attempt of ``log.once`` has only one transaction, so its commit never begins another one
        (``next_participants`` is ignored). An abort releases the id for a later attempt.
        """
        # An attempt is one run of a ``log.once`` block. If no attempt holds the id any more, the request is
        # late or a retry.
        if _is_closed(state, transactional_id):
            return _end_closed(state, transactional_id, identity, commit)
        is_attempt = transactional_id in state.once_attempts
        # The base class raises if the request is invalid, and otherwise returns a decision without changing
        # ``state``. The branch below needs only that validation, and discards the decision.
        decision = super().end(
            state,
            now_ms,
            transactional_id,
            identity,
            commit,
            new_producer_id,
            markers_written=markers_written,
            next_participants=None if is_attempt else next_participants,
            topics_version=topics_version,
        )
        # If the attempt has no open transaction and no markers to write, the only valid request is an abort
        # by the attempt that holds the id. There is nothing to undo, so release the id at once.
        if is_attempt and state.transaction(transactional_id).phase in (Phase.EMPTY, Phase.COMPLETE_ABORT):
            return Decision(CloseOnceId(transactional_id), identity)
        return decision

    def complete(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        number: int = 0,
    ) -> Command | None:
        """Mark a transaction as complete. If an attempt has ended its own transaction, close its id."""
        command = super().complete(state, now_ms, transactional_id, identity, number)
        if command is None or transactional_id not in state.once_attempts:
            return command
        ended = state.transaction(transactional_id).ended
        assert ended is not None, "only a transaction that has ended can be completed"
        # After a timeout or an operator's abort the id stays, so that its attempt learns the reason.
        return CloseOnceId(transactional_id) if ended.cause is Cause.PRODUCER else command

    def abort(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        cause: Cause,
        new_producer_id: int | None = None,
    ) -> Decision:
        """Abort a transaction. Raise InvalidTransaction for an id of ``log.once`` that has committed."""
        if state.has_committed_once(transactional_id):
            raise _final_error(transactional_id)
        return super().abort(state, now_ms, transactional_id, cause, new_producer_id)


def _is_closed(state: TransactionsState, transactional_id: str) -> bool:
    """Return True for an id of ``log.once`` that no attempt holds."""
    return transactional_id not in state.transactions and transactional_id.startswith(ONCE_PREFIX)


def _end_closed(
    state: TransactionsState, transactional_id: str, identity: Identity, commit: bool
) -> Decision:
    """Decide a repeated or late request to end an attempt whose id has been closed."""
    committed = state.committed_once.find(transactional_id)
    has_committed = committed is not None and (committed.producer_id, committed.epoch) == identity
    if commit == has_committed:
        return Decision(None, identity)
    if has_committed:
        raise _final_error(transactional_id)
    raise _lost_id_error(state, transactional_id)


def _final_error(transactional_id: str) -> InvalidTransaction:
    return InvalidTransaction(
        f"{transactional_id!r} has committed, and an id of log.once is final until it expires",
        hint="to write the records again, pass another id to log.once",
    )


def _lost_id_error(state: TransactionsState, transactional_id: str) -> ProducerFenced:
    committed = state.committed_once.find(transactional_id)
    if committed is None:
        return ProducerFenced(
            f"another attempt has taken over {transactional_id!r}, or this one has expired because it sent "
            "nothing for once_id_expiry_ms"
        )
    if committed.producer_id < 0:
        return ProducerFenced(f"{transactional_id!r} was committed too long ago to tell by which attempt")
    return ProducerFenced(f"another attempt has committed {transactional_id!r}")
