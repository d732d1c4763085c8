"""The decisions of a transaction coordinator: the leader of the ``__transactions`` partition to which a
transactional id hashes.

Decisions are pure: a method reads the staged state and the time and returns a :class:`Decision`. The replica
proposes the decision's command, and sends its answer once the command is committed. One transaction, with C
the coordinator, P a partition of a topic, G a partition of ``__groups``::

    producer                       C (log of __transactions)                  P              G
       | InitTransactions            |                                        |              |
       |---------------------------->| EMPTY (7, 0)                           |              |
       |<----------------- (7, 0) ---|                                        |              |
       | Enlist (7, 0): P            |                                        |              |
       |---------------------------->| ONGOING (7, 0) [P]                     |              |
       |<----------------------------|                                        |              |
       | Produce (7, 0), sequence 0  |                                        |              |
       |--------------------------------------------------------------------->| opens (7, 0) |
       | Enlist (7, 0): group g      |                                        |              |
       |---------------------------->| ONGOING (7, 0) [P, g]                  |              |
       | StageOffsets (7, 0), member |                                        |              |
       |------------------------------------------------------------------------------------>| stages
       | EndTransaction (7, 0) commit|                                        |              |
       |---------------------------->| PREPARE_COMMIT, next is (7, 1)         |              |
       |<----------------- (7, 1) ---|                                        |              |
       |                             |-- WriteMarkers (7, 0) commit, term --->| ends (7, 0)  |
       |                             |----------------------------------------|------------->| shows
       |                             | COMPLETE_COMMIT                        |              |
       | Enlist (7, 1): P            |                                        |              |
       |---------------------------->| ONGOING (7, 1) [P]      ...

A producer that has a next transaction begins it with the commit. Then the decision and the next enlistment
are one command, and a transaction takes two round trips::

       | EndTransaction (7, 1) commit, written: P; begin again             |
       |---------------------------->| ONGOING (7, 2) [P], ended (7, 1) [P]   |
       |<-- (7, 2), begun ---------- |                                        |
       | Produce (7, 2), "(7, 1) was committed, says coordinator epoch 3"     |
       |--------------------------------------------------------------------->| ends (7, 1), opens (7, 2)
       | EndTransaction (7, 2) commit, written: P; begin again             |
       |---------------------------->| ONGOING (7, 3) [P], ended (7, 2) [P]  ...

The producer brings the decision to the partitions that it continues to write to, and there the marker is
logged just before its records. A partition that it has written to in epoch 2 needs no other marker of epoch
1, and the producer names these partitions when it ends epoch 2. The coordinator sends the marker to all other
partitions, after a short delay.

Why this is correct:

- *One outcome.* PREPARE_COMMIT or PREPARE_ABORT is one entry of a Raft log, and :data:`TRANSITIONS` has no
  transition between the two. Markers are sent only for decisions that are committed and applied. So if a
  deposed leader and its successor both send markers, they send the same. The older leader's markers are
  refused by their term anyway.
- *No late records.* Every transaction has an epoch of its own (KIP-890). Its marker ends that epoch at every
  enlisted partition, also at those without records, before the next but one transaction begins. Records,
  enlistments and ends that arrive later name an epoch that has ended. If the next transaction writes to a
  partition before the marker arrives, its first records bring the outcome of the previous one, and are
  refused without it while that is open. So no record is part of two transactions.
- *Refusals wait.* A partition that answers "this transaction has ended here" gets the marker no more, as if
  it had written it. Both answers are sent only when everything that they depend on is committed: a deposed
  leader that does not know it yet may have staged entries that are then lost.
- *A producer may report outcomes.* It got them from the coordinator, after they were committed.
- *No hanging transactions.* A partition is enlisted durably before the producer may write to it, so every
  later coordinator knows which partitions need markers.
- *Classic producers* of Kafka keep their epoch, so their transactions are numbered within it. Markers have
  the number, and a partition ignores those of earlier transactions. Records have none: where no transaction
  of the producer is open, the partition's leader asks the coordinator first
  (:meth:`TransactionCoordinator.find_number`), as Kafka's brokers do. If anybody but the producer ends the
  transaction, the epoch is raised, and the producer has to ask for it. One weakness remains: a late request
  of the producer itself to enlist, to commit offsets or to end may act on its next transaction.
- *The fencing epoch is never given to a producer.* InitTransactions on an open transaction moves the id to an
  epoch that no producer gets, aborts the transaction, and has the caller ask again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.broker.replication.history_terms import HISTORY_TERMS
from raftlog.ensure import ensure
from raftlog.errors import (
    ConcurrentTransactions,
    ConfigError,
    InvalidTransaction,
    ProducerFenced,
    RaftlogError,
    TransactionAborted,
    TransactionTimedOut,
    UnknownTransactionalId,
)
from raftlog.names import ID_LENGTH_MAX
from raftlog.record.control import ANY_NUMBER, Marker
from raftlog.state.transactions import (
    Cause,
    Command,
    Ended,
    Identity,
    Phase,
    PutNumbered,
    PutTransaction,
    RemoveTransaction,
    Target,
    Transaction,
    TransactionsState,
)

EPOCH_MAX: Final = 32_766
"""The last epoch that a producer gets, before a new producer id. Epochs are int16, so one more is left for
fencing."""
TRANSACTION_TIMEOUT_MS_MAX: Final = 15 * 60_000
GROUPS_MAX: Final = 1_000
"""In one transaction. Each change of it is logged with all of them."""
SCAN_MS: Final = 10_000
"""How often a leader looks for transactional ids that have expired."""
ABORT_LATE_MS: Final = 500
"""A leader also looks when a transaction times out, but not more often than this. So it aborts one at most
this much late."""


class NeedsProducerId(Exception):
    """The decision needs a new producer id: allocate one, and decide again with it."""


class Decision(NamedTuple):
    """The result of a request.

    Also without a command, the answer is sent only when everything that was staged at the decision is
    committed: it may depend on a command that is in flight.
    """

    command: Command | None = None
    answer: Identity | None = None
    begun: bool = False
    """Whether a transaction has begun under the identity in ``answer``."""
    error: RaftlogError | None = None
    """The reply instead of an answer, for decisions that have a command all the same."""


class Participants(NamedTuple):
    """The partitions and groups of a transaction: at least one in total."""

    partitions: tuple[Target, ...]
    groups: tuple[str, ...]


class TransactionCoordinator:
    """Decides about transactions during one term of a leader.

    Args:
        term: the leader's term. It is in every decision and marker, as the coordinator epoch.
        since_ms: when the leader began to serve, in leader time like ``now_ms``. The timeouts of open
            transactions start again then, so that neither a change of the leader nor its clock aborts a
            transaction early.
        timeout_ms_max: longest transaction timeout that a producer may ask for.
    """

    def __init__(self, term: int, since_ms: int, *, timeout_ms_max: int = TRANSACTION_TIMEOUT_MS_MAX) -> None:
        self.term: Final = term
        self._since_ms = since_ms
        self._timeout_ms_max = timeout_ms_max

    # -- requests of producers -------------------------------------------------------------------------------

    def init(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        timeout_ms: int,
        expected: Identity | None = None,
        new_producer_id: int | None = None,
    ) -> Decision:
        """A producer opens the transactional id, and the producer that used it before is fenced.

        Args:
            state: the staged state.
            now_ms: leader time.
            transactional_id: 1 to 1,000 characters.
            timeout_ms: transactions that are open for longer are aborted.
            expected: the current identity of a producer that asks for a new epoch (KIP-360). Refused if
                another producer has opened the id since.
            new_producer_id: a new producer id, after NeedsProducerId was raised.

        Returns:
            The decision, whose answer is the producer's identity.

        Raises:
            ConcurrentTransactions: the last transaction is ending; ask again. If it was open, it is aborted
                now, and this is the decision's error.
            ConfigError, ProducerFenced, UnknownTransactionalId (only with ``expected``), NeedsProducerId.
        """
        self._check_settings(transactional_id, timeout_ms)
        old = state.transactions.get(transactional_id)
        if old is None:
            if expected is not None:
                raise UnknownTransactionalId(f"transactional id {transactional_id!r} has expired")
            if new_producer_id is None:
                raise NeedsProducerId
            first = Transaction(
                transactional_id,
                Identity(new_producer_id, 0),
                Phase.EMPTY,
                timeout_ms,
                now_ms,
                now_ms,
                self.term,
                history=self._history,
            )
            return Decision(PutTransaction(first), first.identity)
        if expected is not None:
            _check_expected(old, expected)
        if old.is_ending:
            raise _concurrent_error(old)
        if old.phase is Phase.ONGOING:
            cause = Cause.FENCED if expected is None else Cause.PRODUCER
            return Decision(
                self._prepare(old, now_ms, False, cause, new_producer_id), error=_concurrent_error(old)
            )
        identity = self._next_identity(old, new_producer_id)
        ended = old.ended
        if expected is None:
            ended = None
        elif expected == old.identity:
            ended = Ended(expected, commit=False)
        new = self._changed(
            old, now_ms, identity=identity, phase=Phase.EMPTY, timeout_ms=timeout_ms, ended=ended, before=None
        )
        return Decision(_put(new), identity)

    def _check_settings(self, transactional_id: str, timeout_ms: int) -> None:
        if not 0 < len(transactional_id) <= ID_LENGTH_MAX:
            raise ConfigError(f"a transactional id must have 1 to {ID_LENGTH_MAX} characters")
        if not 0 < timeout_ms <= self._timeout_ms_max:
            raise ConfigError(f"transaction timeout {timeout_ms} ms is not in 1 to {self._timeout_ms_max}")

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
        """Add partitions and groups to the transaction. The first call begins it.

        Args:
            topics_version: applied index of metadata in which all of them exist.
            is_classic: the producer keeps its epoch after this transaction.

        Raises:
            ConcurrentTransactions: the previous transaction is still ending; ask again.
            TransactionTimedOut, TransactionAborted, InvalidTransaction: the transaction has ended.
            ProducerFenced, UnknownTransactionalId.
        """
        old = _find_current(state, transactional_id, identity)
        begun = old.phase is Phase.ONGOING
        if (old.is_ending and not begun) or self._may_lack_records(old):
            raise _concurrent_error(old)
        if is_classic and not begun and self._is_of_lost_history(old):
            # Partitions may know later transactions of this epoch.
            raise UnknownTransactionalId(
                f"{transactional_id!r} was opened before data was lost: its producer needs a new id"
            )
        all_partitions = tuple(dict.fromkeys((*old.partitions, *partitions)))
        all_groups = tuple(dict.fromkeys((*old.groups, *groups)))
        if (all_partitions, all_groups) == (old.partitions, old.groups):
            return Decision()
        check_groups(all_groups)
        new = self._changed(
            old,
            now_ms,
            phase=Phase.ONGOING,
            start_ms=old.start_ms if begun else now_ms,
            partitions=all_partitions,
            groups=all_groups,
            topics_version=max(topics_version, old.topics_version),
        )
        return Decision(_put(new))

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
        """The producer ends the transaction of this identity. Repeated requests get the same answer.

        Args:
            markers_written: whether all markers of the previous transaction are known to be written.
            next_participants: begin the next transaction with these, if this one commits.
            topics_version: applied index of metadata in which all of them exist.

        Returns:
            The decision, whose answer is the identity for the next transaction.

        Raises:
            ConcurrentTransactions: the previous transaction is still ending; ask again.
            TransactionTimedOut, TransactionAborted: it cannot commit, because it was aborted.
            InvalidTransaction: it has ended with the other outcome, or there is nothing to commit.
            ProducerFenced, UnknownTransactionalId, NeedsProducerId.
        """
        old = state.transaction(transactional_id)
        for ended in (old.ended, old.before):
            if ended is not None and identity == ended.identity != old.identity and not _is_fence_only(old):
                if commit != ended.commit:
                    raise _ended_error(old, ended)
                return Decision(None, old.identity, old.phase is Phase.ONGOING)
        _find_current(state, transactional_id, identity)
        if old.is_ending and not (markers_written and old.phase is Phase.ONGOING):
            raise _concurrent_error(old)
        if commit and self._may_lack_records(old):
            raise _concurrent_error(old)
        if old.phase is Phase.ONGOING:
            can_go_on = identity.epoch < EPOCH_MAX and not self._is_of_lost_history(old)
            if commit and next_participants is not None and can_go_on:
                return self._commit_and_begin(old, now_ms, next_participants, topics_version)
            prepare = self._prepare(old, now_ms, commit, Cause.PRODUCER, new_producer_id)
            return Decision(prepare, prepare.transaction.identity)
        if commit:
            raise _nothing_begun(old)
        # End the epoch all the same, so that an enlistment that is still on its way begins no transaction.
        return self._end_unused(old, now_ms, Cause.PRODUCER, new_producer_id)

    def end_classic(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        commit: bool,
    ) -> Decision:
        """End the transaction of a producer that keeps its epoch.

        A repeated request cannot be told from the end of a transaction that has not begun. Both get the
        answer of the last transaction.

        Raises:
            TransactionTimedOut, TransactionAborted: it was aborted, and the producer has to ask for a new
                epoch.
            InvalidTransaction: the last transaction has ended with the other outcome, or there was none.
            ProducerFenced, UnknownTransactionalId.
        """
        old = _find_current(state, transactional_id, identity)
        ended = old.ended
        if old.phase is Phase.ONGOING:
            if old.is_ending or (commit and self._may_lack_records(old)):
                raise _concurrent_error(old)
            new = self._changed(
                old,
                now_ms,
                number=old.number + 1,
                phase=Phase.PREPARE_COMMIT if commit else Phase.PREPARE_ABORT,
                partitions=(),
                groups=(),
                ended=_ended_with(old, commit, Cause.PRODUCER),
                before=None,
            )
            return Decision(PutNumbered(new), identity)
        if ended is not None and ended.identity == identity:
            if ended.commit != commit:
                raise _ended_error(old, ended)
        elif commit:
            raise _nothing_begun(old)
        return Decision(None, identity)

    def find_number(
        self,
        state: TransactionsState,
        transactional_id: str,
        identity: Identity,
        partitions: Collection[Target],
        groups: Collection[str],
    ) -> int:
        """The number of the open transaction, in which all of these must be enlisted.

        Raises:
            TransactionTimedOut, TransactionAborted, InvalidTransaction, ProducerFenced,
                UnknownTransactionalId: there is none.
        """
        found = _find_current(state, transactional_id, identity)
        if (
            found.phase is Phase.ONGOING
            and not set(partitions).difference(found.partitions)
            and not set(groups).difference(found.groups)
        ):
            return found.number
        raise InvalidTransaction(
            f"{transactional_id!r}: no transaction is open in which this partition or group takes part"
        )

    def _end_unused(
        self, old: Transaction, now_ms: int, cause: Cause, new_producer_id: int | None
    ) -> Decision:
        """End the epoch of an identity under which no transaction has begun."""
        ended = Ended(old.identity, False, cause)
        identity = self._next_identity(old, new_producer_id)
        new = self._changed(
            old, now_ms, identity=identity, phase=Phase.COMPLETE_ABORT, ended=ended, before=None
        )
        return Decision(_put(new), identity)

    def _prepare(
        self, old: Transaction, now_ms: int, commit: bool, cause: Cause, new_producer_id: int | None
    ) -> PutTransaction:
        """Decide the outcome of an open transaction."""
        ensure(old.phase is Phase.ONGOING, old)
        if cause is Cause.FENCED and not self._is_of_lost_history(old):
            identity = Identity(old.identity.producer_id, old.identity.epoch + 1)
        else:
            identity = self._next_identity(old, new_producer_id)
        phase = Phase.PREPARE_COMMIT if commit else Phase.PREPARE_ABORT
        return _put(
            self._changed(
                old,
                now_ms,
                identity=identity,
                phase=phase,
                partitions=(),
                groups=(),
                ended=_ended_with(old, commit, cause),
                before=_without_participants(old.ended),
            )
        )

    def _commit_and_begin(
        self, old: Transaction, now_ms: int, participants: Participants, topics_version: int
    ) -> Decision:
        """Commit the open transaction, and begin the next one."""
        identity = Identity(old.identity.producer_id, old.identity.epoch + 1)
        new = self._changed(
            old,
            now_ms,
            identity=identity,
            start_ms=now_ms,
            partitions=participants.partitions,
            groups=participants.groups,
            ended=_ended_with(old, True, Cause.PRODUCER),
            before=_without_participants(old.ended),
            topics_version=max(topics_version, old.topics_version),
        )
        return Decision(_put(new), identity, begun=True)

    def _next_identity(self, old: Transaction, new_producer_id: int | None) -> Identity:
        """The identity for the next transaction: the next epoch, or a new producer id."""
        identity = old.identity
        if identity.epoch < EPOCH_MAX and not self._is_of_lost_history(old):
            return Identity(identity.producer_id, identity.epoch + 1)
        if new_producer_id is None:
            raise NeedsProducerId
        return Identity(new_producer_id, 0)

    def _is_of_lost_history(self, old: Transaction) -> bool:
        """Whether changes after ``old`` may be lost, because the cluster continued after the permanent loss
        of a majority (see ``broker/bootstrap/forced_recovery.py``). Partitions may then know later epochs of
        this producer id, and would take new batches for duplicates."""
        return old.history < self._history

    def _may_lack_records(self, old: Transaction) -> bool:
        """Whether the transaction was open when data was lost. Records of it may have been acknowledged and
        gone since, so it can only be aborted, also if its producer lives. That happens at once."""
        return old.phase is Phase.ONGOING and old.coordinator_epoch // HISTORY_TERMS < self._history

    @property
    def _history(self) -> int:
        return self.term // HISTORY_TERMS

    def _changed(self, old: Transaction, now_ms: int, **fields: object) -> Transaction:
        if fields.get("identity", old.identity) != old.identity:
            fields["number"] = 0
        new = replace(old, update_ms=max(now_ms, old.update_ms), coordinator_epoch=self.term, **fields)
        is_same = new.identity.producer_id == old.identity.producer_id
        return new if is_same else replace(new, history=self._history)

    # -- markers ---------------------------------------------------------------------------------------------

    def marker(self, transaction: Transaction) -> Marker:
        """The marker for all partitions and groups of a transaction that is ending. ``transaction`` must be
        of the applied state, not of the staged one."""
        ended = transaction.ended
        assert ended is not None, transaction
        ensure(not ended.is_complete, transaction)
        return Marker(*ended.identity, self.term, ended.commit, ended.number)

    def complete(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        number: int = 0,
    ) -> Command | None:
        """Complete the transaction with this identity and number: no partition needs its marker any more (see
        :func:`is_marker_done`).

        Returns:
            The command to propose; None if it is complete already.
        """
        old = state.transactions.get(transactional_id)
        ended = None if old is None else old.ended
        if old is None or ended is None or ended.is_complete:
            return None
        if (ended.identity, ended.number) != (identity, number):
            return None
        phase = old.phase
        if phase is not Phase.ONGOING:
            phase = Phase.COMPLETE_COMMIT if ended.commit else Phase.COMPLETE_ABORT
        return _put(self._changed(old, now_ms, phase=phase, ended=_without_participants(ended)))

    # -- time and operators ----------------------------------------------------------------------------------

    def overdue(self, state: TransactionsState, now_ms: int) -> list[str]:
        """Transactional ids whose transaction has timed out, or may lack records. The caller aborts them with
        :meth:`abort` and Cause.TIMEOUT."""
        return [
            each.transactional_id
            for each in state.transactions.values()
            if self._may_lack_records(each) or (each.phase is Phase.ONGOING and now_ms >= self.due_ms(each))
        ]

    def due_ms(self, transaction: Transaction) -> int:
        """When an open transaction times out, in leader time."""
        return max(transaction.start_ms, self._since_ms) + transaction.timeout_ms

    def abort(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        cause: Cause,
        new_producer_id: int | None = None,
    ) -> Decision:
        """Abort an open transaction in place of its producer, which may continue with its next transaction.
        An operator's abort ends the epoch even if no transaction is open.

        Raises:
            ConcurrentTransactions: it is ending already.
            UnknownTransactionalId, NeedsProducerId.
        """
        old = state.transaction(transactional_id)
        if old.is_ending:
            raise _concurrent_error(old)
        if old.phase is Phase.ONGOING:
            return Decision(self._prepare(old, now_ms, False, cause, new_producer_id))
        if cause is Cause.TIMEOUT:
            return Decision()
        return Decision(self._end_unused(old, now_ms, cause, new_producer_id).command)

    def abort_hanging(
        self, state: TransactionsState, transactional_id: str, identity: Identity, target: Target
    ) -> Marker:
        """An operator aborts a hanging transaction: one that is open at a partition, though the coordinator
        does not know it. ``OpenTransactions`` lists those of a partition.

        Args:
            state: the staged state.
            transactional_id: of the producer; "" if no partition of ``__transactions`` knows the producer id.
            identity: of the transaction that is open at the partition.
            target: the partition.

        Returns:
            The marker to write.

        Raises:
            InvalidTransaction: the coordinator may still know the transaction: abort that one.
            ConcurrentTransactions: its marker is being sent.
            ConfigError: no batch can have this identity.
            UnknownTransactionalId.
        """
        if not (0 <= identity.producer_id < 2**63 and 0 <= identity.epoch <= EPOCH_MAX + 1):
            raise ConfigError(
                f"no producer has the id {identity.producer_id} with the epoch {identity.epoch}: ids go "
                f"from 0 to 2**63 - 1, and epochs to {EPOCH_MAX + 1}"
            )
        if transactional_id:
            _check_hanging(state.transaction(transactional_id), identity, target)
        else:
            for each in state.transactions.values():
                ending = each.ended if each.is_ending else None
                known = (each.identity, *(() if ending is None else (ending.identity,)))
                if any(identity.producer_id == one.producer_id for one in known):
                    raise InvalidTransaction(
                        f"producer {identity.producer_id} belongs to {each.transactional_id!r}: give that id"
                    )
        return Marker(*identity, self.term, commit=False, number=ANY_NUMBER)

    def expired(self, state: TransactionsState, before_ms: int) -> list[Command]:
        """Commands that delete the transactional ids that were not used since ``before_ms``."""
        return [
            RemoveTransaction(each.transactional_id)
            for each in state.transactions.values()
            if each.phase is not Phase.ONGOING and not each.is_ending and each.update_ms <= before_ms
        ]


def check_groups(groups: Collection[str]) -> None:
    """Raise ConfigError if these are no groups of one transaction."""
    if len(groups) > GROUPS_MAX or any(len(name) > ID_LENGTH_MAX for name in groups):
        raise ConfigError(
            f"a transaction has at most {GROUPS_MAX} groups, each of at most {ID_LENGTH_MAX} characters"
        )


def _put(transaction: Transaction) -> PutTransaction:
    """The command that stores the transaction."""
    ended, before = transaction.ended, transaction.before
    is_numbered = (
        transaction.number or (ended is not None and ended.number) or (before is not None and before.number)
    )
    return PutNumbered(transaction) if is_numbered else PutTransaction(transaction)


def _ended_with(transaction: Transaction, commit: bool, cause: Cause) -> Ended:
    """The end of an open transaction, with the participants that need its marker."""
    return Ended(
        transaction.identity,
        commit,
        cause,
        transaction.partitions,
        transaction.groups,
        transaction.number,
    )


def _without_participants(ended: Ended | None) -> Ended | None:
    """The same end without participants: all its markers are written."""
    return None if ended is None else replace(ended, partitions=(), groups=())


def is_marker_done(error: RaftlogError | None) -> bool:
    """Whether a partition that answered a marker with this error, or with None, needs the marker no more.

    ProducerFenced and InvalidTransaction mean that the transaction has ended there. After any other error the
    marker is sent again, except after StaleCoordinator: then a later leader sends it.
    """
    return error is None or isinstance(error, ProducerFenced | InvalidTransaction)


def _find_current(state: TransactionsState, transactional_id: str, identity: Identity) -> Transaction:
    """The transaction of that id, whose current identity must be this one."""
    found = state.transaction(transactional_id)
    if identity == found.identity and not _is_fence_only(found):
        return found
    if found.ended is not None and identity == found.ended.identity:
        raise _ended_error(found, found.ended)
    raise _fenced_error(found, identity)


def _is_fence_only(transaction: Transaction) -> bool:
    """Whether the current identity serves to fence only: no producer has it."""
    return transaction.ended is not None and transaction.ended.cause is Cause.FENCED


def _check_expected(old: Transaction, expected: Identity) -> None:
    """Raise ProducerFenced unless the producer with this identity still has the transactional id: the
    identity is the current one, or the previous one if its transaction was ended and no new producer has
    opened the id."""
    if _is_fence_only(old):
        raise _fenced_error(old, expected)
    before = old.ended is not None and expected == old.ended.identity and old.phase is not Phase.ONGOING
    if expected != old.identity and not before:
        raise _fenced_error(old, expected)


def _check_hanging(transaction: Transaction, identity: Identity, target: Target) -> None:
    if identity == transaction.identity:
        raise InvalidTransaction(
            f"{tuple(identity)} is the current identity of {transaction.transactional_id!r}: abort that"
        )
    ended = transaction.ended
    if ended is not None and identity == ended.identity and target in ended.partitions:
        raise _concurrent_error(transaction)


def _concurrent_error(transaction: Transaction) -> ConcurrentTransactions:
    return ConcurrentTransactions(f"the last transaction of {transaction.transactional_id!r} is still ending")


def _nothing_begun(transaction: Transaction) -> InvalidTransaction:
    return InvalidTransaction(
        f"{transaction.transactional_id!r}: no transaction has begun, so there is nothing to commit"
    )


def _fenced_error(transaction: Transaction, identity: Identity) -> ProducerFenced:
    return ProducerFenced(
        f"{transaction.transactional_id!r}: {tuple(identity)} is fenced by {tuple(transaction.identity)}",
        epoch=transaction.identity.epoch,
    )


def _ended_error(transaction: Transaction, ended: Ended) -> RaftlogError:
    """The error for a request of a transaction that has ended."""
    name = repr(transaction.transactional_id)
    if ended.cause is Cause.FENCED:
        return _fenced_error(transaction, ended.identity)
    if ended.cause is Cause.TIMEOUT:
        return TransactionTimedOut(
            f"{name}: its transaction was open for more than {transaction.timeout_ms} ms"
        )
    if ended.cause is Cause.OPERATOR:
        return TransactionAborted(f"{name}: its transaction was aborted by an operator")
    how = "committed" if ended.commit else "aborted"
    return InvalidTransaction(f"{name}: its transaction of epoch {ended.identity.epoch} was already {how}")
