"""The decisions of a transaction coordinator.

The coordinator of a transactional id is the leader of the ``__transactions`` partition that the id hashes to.
Its decisions are pure: a method reads the time and the staged state (including uncommitted entries), and
returns a :class:`Decision`. The replica proposes the decision's command, and responds once the command is
committed.

The chart shows one transaction. C is the coordinator, P a topic partition, and G a partition of ``__groups``.
A pair such as (7, 0) is a producer id and epoch::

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

A producer can begin its next transaction together with the commit. The decision and the next enlistment are
then one command, and a transaction takes only two round trips::

       | EndTransaction (7, 1) commit, written: P; begin again             |
       |---------------------------->| ONGOING (7, 2) [P], ended (7, 1) [P]   |
       |<-- (7, 2), begun ---------- |                                        |
       | Produce (7, 2), "(7, 1) was committed, says coordinator epoch 3"     |
       |--------------------------------------------------------------------->| ends (7, 1), opens (7, 2)
       | EndTransaction (7, 2) commit, written: P; begin again             |
       |---------------------------->| ONGOING (7, 3) [P], ended (7, 2) [P]  ...

The producer carries the decision to the partitions that it keeps writing to, and each of them logs the marker
just before the new records. A partition that the producer has written to in epoch 2 therefore already has the
marker of epoch 1. The producer lists these partitions when it ends epoch 2. The coordinator sends the marker
to all other partitions after a short delay.

The protocol is correct for these reasons:

- *One outcome.* PREPARE_COMMIT or PREPARE_ABORT is one entry in a Raft log, and :data:`TRANSITIONS` has no
  transition between the two. Markers are sent only for decisions that are committed and applied. If a deposed
  leader and its successor both send markers, they therefore send the same outcome. The older leader's markers
  are rejected because of their term anyway.
- *No late records.* Every transaction has its own epoch (KIP-890). Its marker ends that epoch in every
  enlisted partition, even those without records, before the transaction after the next one begins. Records,
  enlistments and end requests that arrive later carry an epoch that has ended. If the next transaction writes
  to a partition before the marker arrives, its first records carry the previous outcome. Without that
  outcome, they are rejected while the previous transaction is open. No record can thus belong to two
  transactions.
- *Rejections wait for the commit too.* If a partition responds that the transaction has already ended there,
  the coordinator stops sending the marker, just as if the partition had written it. Both responses are sent
  only when everything that they depend on is committed, because a leader that does not yet know it was
  deposed may have entries that will be lost.
- *A producer may report outcomes.* It received them from the coordinator, after they were committed.
- *No hanging transactions.* A partition is durably enlisted before the producer may write to it, so every
  later coordinator knows which partitions need markers.
- *Classic Kafka producers* keep their epoch, so their transactions are numbered within it. Markers carry the
  number, and a partition ignores markers of earlier transactions. Records carry no number, so if the producer
  has no open transaction in a partition, that partition's leader first asks the coordinator
  (:meth:`TransactionCoordinator.find_number`), as Kafka's brokers do. If anything other than the producer
  ends the transaction, the epoch is raised and the producer must request the new one. One weakness remains:
  the producer's own late request to enlist, commit offsets or end a transaction may act on its next
  transaction.
- *The fencing epoch is never given to a producer.* InitTransactions on an open transaction moves the id to an
  epoch that no producer receives, aborts the transaction, and makes the caller retry.
- *A producer never reopens its own id.* Once an id is removed, nobody can tell whether its producer was
  fenced. An id that has expired is therefore only hidden at first, and its last owner may continue to use it.
  See :data:`EXPIRED_IDS_KEPT`.
- *Nothing commits under a producer id from before a forced recovery.* The recovery may have lost records of
  the open transaction, and even the entry that began it. The producer gets a new id when it aborts.
"""

from collections.abc import Collection, Iterable
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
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
from raftlog.record.control import ANY_TRANSACTION_NUMBER, Marker
from raftlog.state.transactions import (
    Cause,
    Command,
    Ended,
    Identity,
    Phase,
    PutNumberedTransaction,
    PutTransaction,
    RemoveTransaction,
    Target,
    Transaction,
    TransactionsState,
)
from raftlog.util.ensure import ensure
from raftlog.util.names import ID_LENGTH_MAX

EPOCH_MAX: Final = 32_766
"""The highest epoch that a producer gets before it is given a new producer id.

Epochs are int16, so this leaves one more value for fencing.
"""
TRANSACTION_TIMEOUT_MS_MAX: Final = 15 * 60_000
GROUPS_MAX: Final = 1_000
"""The maximum number of groups in one transaction. Every logged change of the transaction lists them all."""
SCAN_MS: Final = 10_000
"""How often a leader scans for expired transactional ids."""
EXPIRED_IDS_KEPT: Final = 1_000
"""How many expired transactional ids a partition keeps, so that their producers can resume after a long
suspension. Beyond this number, the ids that have been unused for longest are removed.
"""
ABORT_LATE_MS: Final = 500
"""The minimum interval between scans for timed-out transactions. An abort may be late by up to this time."""


class NeedsProducerId(Exception):
    """The decision needs a new producer id. The caller must allocate one and decide again with it."""


class Decision(NamedTuple):
    """The coordinator's decision about a request: an optional command to log, and the response.

    Even without a command, the response is sent only once all previously proposed entries are committed,
    because it may depend on a command that is still in flight.
    """

    command: Command | None = None
    answer: Identity | None = None
    begun: bool = False
    """True if this decision also begins the producer's next transaction, with the producer id and epoch in
    ``answer``.
    """
    error: RaftlogError | None = None
    """The error to send to the client instead of ``answer``. The decision's command is still logged."""


class Participants(NamedTuple):
    """The partitions and groups enlisted in a transaction. There is at least one of either."""

    partitions: tuple[Target, ...]
    groups: tuple[str, ...]


class TransactionCoordinator:
    """Makes the decisions about transactions during one term of a leader.

    Args:
        term: The leader's term, which every decision and marker carries as the coordinator epoch.
        since_ms: The log time at which the leader began to serve. The timeouts of open transactions restart
            then, so that neither a leader change nor the new leader's clock aborts a transaction early.
        timeout_ms_max: The longest transaction timeout that a producer may request.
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
        """Open a transactional id for a producer, and fence the producer that used it before.

        Args:
            state: The leader's state, including uncommitted entries.
            now_ms: The current log time.
            transactional_id: The id to open, with 1 to 1,000 characters.
            timeout_ms: Transactions that stay open for longer than this are aborted.
            expected: The current producer id and epoch of a producer that requests a new epoch (KIP-360). The
                request is rejected if another producer has opened the id in the meantime.
            new_producer_id: A newly allocated producer id, after an earlier call raised NeedsProducerId.

        Returns:
            The decision, whose ``answer`` is the producer's id and epoch.

        Raises:
            ConcurrentTransactions: The last transaction is still ending, so the caller should retry. If that
                transaction was still open, it is aborted now and this error is returned in the decision
                instead.
            ConfigError, ProducerFenced, UnknownTransactionalId (only with ``expected``), NeedsProducerId.
        """
        self._check_settings(transactional_id, timeout_ms)
        old = state.transactions.get(transactional_id)
        if old is None:
            if expected is not None:
                raise UnknownTransactionalId(
                    f"transactional id {transactional_id!r} has expired: create a new producer to use "
                    "it again"
                )
            if new_producer_id is None:
                raise NeedsProducerId
            first = self._first_state(transactional_id, Identity(new_producer_id, 0), timeout_ms, now_ms)
            return Decision(PutTransaction(first), first.identity)

        if expected is not None:
            _check_producer_owns_id(old, expected)
        if old.is_ending:
            raise _concurrent_transactions_error(old)
        # Abort the open transaction first. The error makes the caller retry once the abort is complete.
        if old.phase is Phase.ONGOING:
            cause = Cause.FENCED if expected is None else Cause.PRODUCER
            abort = self._prepare_to_end(
                old, now_ms, commit=False, cause=cause, new_producer_id=new_producer_id
            )
            return Decision(abort, error=_concurrent_transactions_error(old))

        identity = self._next_identity(old, new_producer_id)
        # ``ended`` is the last transaction that ended, and there are three cases. A new producer starts
        # without one. If the same producer raises its current epoch, record that epoch as aborted, so that a
        # retry of this request is still recognised as the owner's. Such a retry has an older epoch, and
        # leaves ``ended`` as it is.
        ended = old.ended
        if expected is None:
            ended = None
        elif expected == old.identity:
            ended = Ended(expected, commit=False)
        # ``before`` is the outcome of the transaction before ``ended``. It serves only retries of end
        # requests, and is dropped here.
        new = self._updated_transaction(
            old, now_ms, identity=identity, phase=Phase.EMPTY, timeout_ms=timeout_ms, ended=ended, before=None
        )
        return Decision(_put_command(new), identity)

    def _first_state(self, name: str, identity: Identity, timeout_ms: int, now_ms: int) -> Transaction:
        """Return the state of a transactional id that did not exist before."""
        return Transaction(
            transactional_id=name,
            identity=identity,
            phase=Phase.EMPTY,
            timeout_ms=timeout_ms,
            start_ms=now_ms,
            update_ms=now_ms,
            coordinator_epoch=self.term,
            history=self._timeline,
        )

    def _check_settings(self, transactional_id: str, timeout_ms: int) -> None:
        if not 0 < len(transactional_id) <= ID_LENGTH_MAX:
            raise ConfigError(f"a transactional id must have 1 to {ID_LENGTH_MAX} characters")
        if not 0 < timeout_ms <= self._timeout_ms_max:
            raise ConfigError(
                f"the transaction timeout must be from 1 to {self._timeout_ms_max} ms, got {timeout_ms} ms"
            )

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
        """Add partitions and groups to the transaction. The first call begins the transaction.

        Args:
            topics_version: The applied index of a metadata version in which all of the partitions exist.
            is_classic: True if the producer keeps its epoch after this transaction.

        Raises:
            ConcurrentTransactions: The previous transaction is still ending, so the caller should retry.
            TransactionTimedOut, TransactionAborted, InvalidTransaction: The transaction has ended.
            ProducerFenced, UnknownTransactionalId.
        """
        old = _find_current(state, transactional_id, identity)
        # The next transaction can be open while the previous one is still sending its markers
        # (``is_ending``). Otherwise, a transaction begins only after the previous one is complete. One that
        # was open during a forced recovery is about to be aborted, so its caller has to wait too.
        is_open = old.phase is Phase.ONGOING
        if (old.is_ending and not is_open) or self._may_have_lost_records(old):
            raise _concurrent_transactions_error(old)
        # No transaction is open, but the id was opened before a forced recovery (a restart after the loss of
        # a majority). The recovery may have lost the beginning of the producer's transaction, so the producer
        # must continue under a new producer id. It gets one when it aborts.
        if self._predates_forced_recovery(old):
            if not is_classic:
                raise _aborted_by_recovery_error(old)
            # A classic producer keeps its producer id and epoch when it aborts, so its next transaction could
            # repeat the number of a lost one. Only a new producer is safe.
            raise UnknownTransactionalId(
                f"cannot begin a transaction: transactional id {transactional_id!r} was opened before "
                "data was lost in a forced recovery; create a new producer"
            )

        all_partitions = tuple(dict.fromkeys((*old.partitions, *partitions)))
        all_groups = tuple(dict.fromkeys((*old.groups, *groups)))
        if (all_partitions, all_groups) == (old.partitions, old.groups):
            return Decision()
        check_groups(all_groups)
        new = self._updated_transaction(
            old,
            now_ms,
            phase=Phase.ONGOING,
            start_ms=old.start_ms if is_open else now_ms,
            partitions=all_partitions,
            groups=all_groups,
            topics_version=max(topics_version, old.topics_version),
        )
        return Decision(_put_command(new))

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
        """Commit or abort a transaction at its producer's request. Repeated requests get the same response.

        Args:
            markers_written: True if all markers of the previous transaction are known to be written.
            next_participants: If given and this transaction commits, the next one begins with these
                partitions and groups.
            topics_version: The applied index of a metadata version in which all of those partitions exist.

        Returns:
            The decision, whose ``answer`` is the producer id and epoch for the next transaction.

        Raises:
            ConcurrentTransactions: The previous transaction is still ending, so the caller should retry.
            TransactionTimedOut, TransactionAborted: The transaction cannot commit, because it was aborted.
            InvalidTransaction: The transaction ended with the opposite outcome, or there is nothing to
                commit.
            ProducerFenced, UnknownTransactionalId, NeedsProducerId.
        """
        old = state.transaction(transactional_id)
        repeated = _repeat_end_response(old, identity, commit)
        if repeated is not None:
            return repeated

        _find_current(state, transactional_id, identity)
        if old.is_ending and not (markers_written and old.phase is Phase.ONGOING):
            # The previous transaction is still sending markers. The open one may end only once all of them
            # are written, because the state tracks the markers of only one transaction.
            raise _concurrent_transactions_error(old)
        # The transaction was open during a forced recovery, and is about to be aborted. The retry learns
        # that.
        if commit and self._may_have_lost_records(old):
            raise _concurrent_transactions_error(old)

        if old.phase is Phase.ONGOING:
            # The next transaction needs the next epoch, so it can begin in the same step only if the epochs
            # have not run out.
            if commit and next_participants is not None and identity.epoch < EPOCH_MAX:
                return self._commit_and_begin(old, now_ms, next_participants, topics_version)
            prepare = self._prepare_to_end(old, now_ms, commit, Cause.PRODUCER, new_producer_id)
            return Decision(prepare, prepare.transaction.identity)

        # No transaction is open, so there is nothing to commit.
        if commit and self._predates_forced_recovery(old):
            raise _aborted_by_recovery_error(old)
        if commit:
            raise _no_open_transaction_error(old)
        # End the epoch anyway, so that an enlistment that is still in flight cannot begin a transaction.
        return self._end_unused_epoch(old, now_ms, Cause.PRODUCER, new_producer_id)

    def end_classic(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        identity: Identity,
        commit: bool,
    ) -> Decision:
        """Commit or abort the transaction of a classic Kafka producer, which uses one epoch for many
        transactions.

        If no transaction is open, the request may be a retry, and the coordinator cannot tell. It therefore
        repeats the response for the last transaction, unless a forced recovery may have lost a later one.

        Raises:
            TransactionTimedOut, TransactionAborted: The transaction was aborted, and the producer must
                request a new epoch.
            InvalidTransaction: The last transaction ended with the opposite outcome, or there was none.
            ProducerFenced, UnknownTransactionalId.
        """
        old = _find_current(state, transactional_id, identity)
        ended = old.ended
        if old.phase is Phase.ONGOING:
            # The caller must retry if the previous transaction is still sending markers, or if this one was
            # open during a forced recovery and is about to be aborted.
            if old.is_ending or (commit and self._may_have_lost_records(old)):
                raise _concurrent_transactions_error(old)
            # The epoch stays the same, so ``number`` tells the epoch's transactions apart. The participants
            # move to ``ended`` until they have their markers. Only the last outcome is remembered, and not
            # the one ``before`` it.
            new = self._updated_transaction(
                old,
                now_ms,
                number=old.number + 1,
                phase=Phase.PREPARE_COMMIT if commit else Phase.PREPARE_ABORT,
                partitions=(),
                groups=(),
                ended=_outcome_of(old, commit, Cause.PRODUCER),
                before=None,
            )
            return Decision(PutNumberedTransaction(new), identity)

        # No transaction is open. If the last one ended in this epoch, treat the request as a retry of its
        # end.
        if ended is not None and ended.identity == identity:
            self._check_classic_retry(old, ended, commit)
        elif commit:
            raise _no_open_transaction_error(old)
        return Decision(None, identity)

    def _check_classic_retry(self, old: Transaction, ended: Ended, commit: bool) -> None:
        """Raise unless a repeated end request may be answered with the outcome of the last transaction."""
        if ended.commit and self._predates_forced_recovery(old):
            # Not UnknownTransactionalId, after which Flink could not restore a checkpoint.
            raise ProducerFenced(
                f"{old.transactional_id!r}: a forced recovery may have lost this transaction, so its outcome "
                "is unknown; create a new producer"
            )
        if ended.commit != commit:
            raise _ended_error(old, ended)

    def find_number(
        self,
        state: TransactionsState,
        transactional_id: str,
        identity: Identity,
        partitions: Collection[Target],
        groups: Collection[str],
    ) -> int:
        """Check that the producer's open transaction includes these partitions and groups, and return its
        number.

        A producer's transactions are numbered from 0 within each producer epoch.

        Raises:
            TransactionTimedOut, TransactionAborted, InvalidTransaction, ProducerFenced,
            UnknownTransactionalId: There is no such transaction.
        """
        transaction = _find_current(state, transactional_id, identity)
        if (
            transaction.phase is Phase.ONGOING
            and not set(partitions).difference(transaction.partitions)
            and not set(groups).difference(transaction.groups)
        ):
            return transaction.number
        raise InvalidTransaction(
            f"transactional id {transactional_id!r} has no open transaction that includes the partitions "
            "and consumer groups in this request"
        )

    def _end_unused_epoch(
        self, old: Transaction, now_ms: int, cause: Cause, new_producer_id: int | None
    ) -> Decision:
        """End a producer epoch in which no transaction has begun."""
        ended = Ended(old.identity, commit=False, cause=cause)
        identity = self._next_identity(old, new_producer_id)
        new = self._updated_transaction(
            old, now_ms, identity=identity, phase=Phase.COMPLETE_ABORT, ended=ended, before=None
        )
        return Decision(_put_command(new), identity)

    def _prepare_to_end(
        self, old: Transaction, now_ms: int, commit: bool, cause: Cause, new_producer_id: int | None
    ) -> PutTransaction:
        """Return the command that commits or aborts an open transaction, and moves its id to the next epoch.

        The transaction's participants move to ``ended`` until they have their markers. The outcome of the
        previous transaction moves to ``before``, so that a retry of its end request still gets the same
        response.
        """
        ensure(old.phase is Phase.ONGOING, old)
        # No producer ever receives the epoch that fences the old producer, so that epoch may exceed
        # ``EPOCH_MAX`` and needs no new producer id.
        # After a forced recovery, however, partitions may know higher epochs of this producer id than the
        # coordinator does, so ``_next_identity`` switches to a new producer id.
        if cause is Cause.FENCED and not self._predates_forced_recovery(old):
            identity = Identity(old.identity.producer_id, old.identity.epoch + 1)
        else:
            identity = self._next_identity(old, new_producer_id)
        phase = Phase.PREPARE_COMMIT if commit else Phase.PREPARE_ABORT
        return _put_command(
            self._updated_transaction(
                old,
                now_ms,
                identity=identity,
                phase=phase,
                partitions=(),
                groups=(),
                ended=_outcome_of(old, commit, cause),
                before=_without_participants(old.ended),
            )
        )

    def _commit_and_begin(
        self, old: Transaction, now_ms: int, participants: Participants, topics_version: int
    ) -> Decision:
        """Commit the open transaction, and begin the next one."""
        identity = Identity(old.identity.producer_id, old.identity.epoch + 1)
        new = self._updated_transaction(
            old,
            now_ms,
            identity=identity,
            start_ms=now_ms,
            partitions=participants.partitions,
            groups=participants.groups,
            ended=_outcome_of(old, commit=True, cause=Cause.PRODUCER),
            before=_without_participants(old.ended),
            topics_version=max(topics_version, old.topics_version),
        )
        return Decision(_put_command(new), identity, begun=True)

    def _next_identity(self, old: Transaction, new_producer_id: int | None) -> Identity:
        """Return the identity for the next transaction: the next epoch, or a new producer id."""
        identity = old.identity
        if identity.epoch < EPOCH_MAX and not self._predates_forced_recovery(old):
            return Identity(identity.producer_id, identity.epoch + 1)
        if new_producer_id is None:
            raise NeedsProducerId
        return Identity(new_producer_id, 0)

    def _predates_forced_recovery(self, old: Transaction) -> bool:
        """Return True if the producer id was allocated before the latest forced recovery.

        A forced recovery resumes the cluster after the permanent loss of a majority (see
        ``broker/recovery/forced/forced_recovery.py``). It may have lost the coordinator's latest changes.
        Partitions may then know higher epochs of this producer id than the coordinator does, and would
        mistake new batches for duplicates.
        """
        return old.history < self._timeline

    def _may_have_lost_records(self, old: Transaction) -> bool:
        """Return True if the transaction was open during a forced recovery, in which data may have been lost.

        Some of its acknowledged records may be gone, so it must be aborted at once, even if its producer is
        alive.
        """
        return old.phase is Phase.ONGOING and self._predates_forced_recovery(old)

    @property
    def _timeline(self) -> int:
        return self.term // TERMS_PER_TIMELINE

    def _updated_transaction(self, old: Transaction, now_ms: int, **fields: object) -> Transaction:
        if fields.get("identity", old.identity) != old.identity:
            fields["number"] = 0
        new = replace(old, update_ms=max(now_ms, old.update_ms), coordinator_epoch=self.term, **fields)
        has_same_producer_id = new.identity.producer_id == old.identity.producer_id
        return new if has_same_producer_id else replace(new, history=self._timeline)

    # -- markers ---------------------------------------------------------------------------------------------

    def marker(self, transaction: Transaction) -> Marker:
        """Return the marker for the partitions and groups of a transaction that is ending.

        ``transaction`` must come from the applied state, so that its outcome is committed.
        """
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
        """Mark a transaction as complete, because no partition needs its marker any more.

        See :func:`is_marker_done`.

        Returns:
            The command to propose, or None if the transaction is already complete.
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
        return _put_command(
            self._updated_transaction(old, now_ms, phase=phase, ended=_without_participants(ended))
        )

    # -- time and operators ----------------------------------------------------------------------------------

    def overdue(self, state: TransactionsState, now_ms: int) -> list[str]:
        """Return the transactional ids whose transaction has timed out or may have lost records.

        The caller aborts them with :meth:`abort` and Cause.TIMEOUT.
        """
        return [
            transaction.transactional_id
            for transaction in state.ongoing.values()
            if self._may_have_lost_records(transaction) or now_ms >= self.due_ms(transaction)
        ]

    def due_ms(self, transaction: Transaction) -> int:
        """Return the log time at which an open transaction times out."""
        return max(transaction.start_ms, self._since_ms) + transaction.timeout_ms

    def abort(
        self,
        state: TransactionsState,
        now_ms: int,
        transactional_id: str,
        cause: Cause,
        new_producer_id: int | None = None,
    ) -> Decision:
        """Abort an open transaction because of a timeout or an operator's request.

        The producer is not fenced, and may continue with its next transaction. If no transaction is open, a
        timeout does nothing, whereas an operator's request still raises the producer epoch.

        Raises:
            ConcurrentTransactions: The transaction is already ending.
            UnknownTransactionalId, NeedsProducerId.
        """
        old = state.transaction(transactional_id)
        if old.is_ending:
            raise _concurrent_transactions_error(old)
        if old.phase is Phase.ONGOING:
            return Decision(
                self._prepare_to_end(old, now_ms, commit=False, cause=cause, new_producer_id=new_producer_id)
            )
        if cause is Cause.TIMEOUT:
            return Decision()
        return Decision(self._end_unused_epoch(old, now_ms, cause, new_producer_id).command)

    def abort_hanging(
        self,
        state: TransactionsState,
        transactional_id: str,
        identity: Identity,
        target: Target,
        expired_before_ms: int = -1,
    ) -> Marker:
        """Abort a hanging transaction at an operator's request.

        A hanging transaction is open in a partition, but unknown to the coordinator.
        ``OpenTransactionsRequest`` lists a partition's open transactions.

        Args:
            state: The leader's state, including uncommitted entries.
            transactional_id: The producer's transactional id, or "" if no partition of ``__transactions``
                knows the producer id.
            identity: The producer id and epoch of the transaction that is open in the partition.
            target: The partition.
            expired_before_ms: Transactional ids that have been unused since this log time have expired.
                Operators cannot see expired ids, so ``transactional_id`` may be "" if the producer's id has
                expired.

        Returns:
            The marker to write.

        Raises:
            InvalidTransaction: The coordinator may still know the transaction, which should be aborted
                normally.
            ConcurrentTransactions: The transaction's marker is already being sent.
            ConfigError: The producer id or epoch is out of range.
            UnknownTransactionalId.
        """
        if not (0 <= identity.producer_id < 2**63 and 0 <= identity.epoch <= EPOCH_MAX + 1):
            raise ConfigError(
                f"cannot abort the transaction: no producer has the id {identity.producer_id} and epoch "
                f"{identity.epoch}; the id must be from 0 to 2**63 - 1, and the epoch from 0 to "
                f"{EPOCH_MAX + 1}"
            )

        if transactional_id:
            _check_transaction_is_hanging(state.transaction(transactional_id), identity, target)
        else:
            _check_producer_id_is_unused(state, identity.producer_id, expired_before_ms)
        return Marker(*identity, self.term, commit=False, number=ANY_TRANSACTION_NUMBER)

    def expired(self, state: TransactionsState, before_ms: int, keep: int = 0) -> list[Command]:
        """Return the commands that delete expired transactional ids.

        An id has expired if it has been unused since ``before_ms``. The ``keep`` most recently used of the
        expired ids are not deleted.
        """
        known = state.transactions.values()
        # The ids are sorted by last use, oldest first. To spare the newest ``keep`` expired ids, delete an id
        # only if the id that comes ``keep`` places after it is also old enough to expire.
        commands: list[Command] = []
        for transaction, later in zip(known, islice(known, keep, None), strict=False):
            if later.update_ms > before_ms:
                break
            if has_expired(transaction, before_ms):
                commands.append(RemoveTransaction(transaction.transactional_id))
        return commands


def has_expired(transaction: Transaction, before_ms: int) -> bool:
    """Return True if the transactional id has been unused since ``before_ms``, and has no unfinished
    transaction.
    """
    return (
        transaction.update_ms <= before_ms
        and transaction.phase is not Phase.ONGOING
        and not transaction.is_ending
    )


def check_groups(groups: Collection[str]) -> None:
    """Raise ConfigError if there are too many groups for one transaction, or a group id is too long."""
    if len(groups) > GROUPS_MAX or any(len(name) > ID_LENGTH_MAX for name in groups):
        raise ConfigError(
            f"a transaction can have at most {GROUPS_MAX} groups, each with an id of at most "
            f"{ID_LENGTH_MAX} characters"
        )


def _put_command(transaction: Transaction) -> PutTransaction:
    """Return the command that stores the transaction, in the oldest version that can represent it."""
    ended = transaction.ended
    before = transaction.before
    is_numbered = (
        transaction.number or (ended is not None and ended.number) or (before is not None and before.number)
    )
    return PutNumberedTransaction(transaction) if is_numbered else PutTransaction(transaction)


def _outcome_of(transaction: Transaction, commit: bool, cause: Cause) -> Ended:
    """Build the outcome record of an open transaction, listing the participants that need its marker."""
    return Ended(
        transaction.identity,
        commit,
        cause,
        transaction.partitions,
        transaction.groups,
        transaction.number,
    )


def _without_participants(ended: Ended | None) -> Ended | None:
    """Return the outcome record without participants, which means that all its markers are written."""
    return None if ended is None else replace(ended, partitions=(), groups=())


def is_marker_done(error: RaftlogError | None) -> bool:
    """Return True if the marker need not be resent after this response, which is an error or None for
    success.

    ProducerFenced and InvalidTransaction mean that the transaction has already ended in the partition. After
    StaleCoordinator, a later leader sends the marker. After any other error, the marker is sent again.
    """
    return error is None or isinstance(error, ProducerFenced | InvalidTransaction)


def _repeat_end_response(old: Transaction, identity: Identity, commit: bool) -> Decision | None:
    """Return the same response again if an end request is a retry, and otherwise None.

    A retry has the epoch of one of the last two transactions that ended. The response has the current
    epoch, so it is not given if that epoch only serves to fence the sender.
    """
    for ended in (old.ended, old.before):
        if ended is not None and identity == ended.identity != old.identity and not _is_fencing_epoch(old):
            if commit != ended.commit:
                raise _ended_error(old, ended)
            return Decision(None, old.identity, begun=old.phase is Phase.ONGOING)
    return None


def _find_current(state: TransactionsState, transactional_id: str, identity: Identity) -> Transaction:
    """Return the state of a transactional id, and raise unless ``identity`` is its current identity."""
    transaction = state.transaction(transactional_id)
    if identity == transaction.identity and not _is_fencing_epoch(transaction):
        return transaction
    if transaction.ended is not None and identity == transaction.ended.identity:
        raise _ended_error(transaction, transaction.ended)
    raise _fenced_error(transaction, identity)


def _is_fencing_epoch(transaction: Transaction) -> bool:
    """Return True if the current epoch only serves to fence the old producer, and no producer holds it."""
    return transaction.ended is not None and transaction.ended.cause is Cause.FENCED


def _check_producer_owns_id(old: Transaction, expected: Identity) -> None:
    """Raise ProducerFenced if the producer no longer owns the transactional id.

    ``expected`` is the producer id and epoch that the producer sent. It may equal the current pair. It may
    also equal the pair of the last ended transaction, provided that no newer producer has taken over and no
    transaction is open.
    """
    if _is_fencing_epoch(old):
        raise _fenced_error(old, expected)
    is_last_ended = (
        old.ended is not None and expected == old.ended.identity and old.phase is not Phase.ONGOING
    )
    if expected != old.identity and not is_last_ended:
        raise _fenced_error(old, expected)


def _check_producer_id_is_unused(state: TransactionsState, producer_id: int, expired_before_ms: int) -> None:
    """Raise InvalidTransaction if a transactional id that has not expired uses this producer id."""
    for transaction in state.transactions.values():
        if has_expired(transaction, expired_before_ms):
            continue
        producer_ids = {transaction.identity.producer_id}
        if transaction.is_ending and transaction.ended is not None:
            producer_ids.add(transaction.ended.identity.producer_id)
        if producer_id in producer_ids:
            raise InvalidTransaction(
                "cannot abort the transaction by producer id alone: producer "
                f"{producer_id} belongs to {transaction.transactional_id!r}, so specify "
                "that transactional id"
            )


def _check_transaction_is_hanging(transaction: Transaction, identity: Identity, target: Target) -> None:
    if identity == transaction.identity:
        raise InvalidTransaction(
            f"the transaction is not hanging, because {tuple(identity)} is the current producer id and "
            f"epoch of {transaction.transactional_id!r}: abort it by that transactional id instead"
        )
    ended = transaction.ended
    if ended is not None and identity == ended.identity and target in ended.partitions:
        raise _concurrent_transactions_error(transaction)


def _concurrent_transactions_error(transaction: Transaction) -> ConcurrentTransactions:
    return ConcurrentTransactions(f"the last transaction of {transaction.transactional_id!r} is still ending")


def _no_open_transaction_error(transaction: Transaction) -> InvalidTransaction:
    return InvalidTransaction(
        f"{transaction.transactional_id!r}: no transaction has begun, so there is nothing to commit"
    )


def _aborted_by_recovery_error(transaction: Transaction) -> TransactionAborted:
    return TransactionAborted(
        f"{transaction.transactional_id!r}: its transaction is aborted, because a forced recovery or a "
        "restore may have lost a part of it; repeat the work in a new transaction"
    )


def _fenced_error(transaction: Transaction, identity: Identity) -> ProducerFenced:
    return ProducerFenced(
        f"{transaction.transactional_id!r}: producer id and epoch {tuple(identity)} are fenced by "
        f"{tuple(transaction.identity)}",
        epoch=transaction.identity.epoch,
    )


def _ended_error(transaction: Transaction, ended: Ended) -> RaftlogError:
    """Create the error for a request that belongs to a transaction that has already ended."""
    name = repr(transaction.transactional_id)
    if ended.cause is Cause.FENCED:
        return _fenced_error(transaction, ended.identity)
    if ended.cause is Cause.TIMEOUT:
        # An abort after a forced recovery is stored as a timeout, and always changes the producer id.
        has_new_id = ended.identity.producer_id != transaction.identity.producer_id
        return TransactionTimedOut(
            f"{name}: its transaction was open for more than {transaction.timeout_ms} ms"
            + (", or during a forced recovery or a restore" if has_new_id else "")
        )
    if ended.cause is Cause.OPERATOR:
        return TransactionAborted(f"{name}: its transaction was aborted by an operator")
    how = "committed" if ended.commit else "aborted"
    return InvalidTransaction(f"{name}: its transaction of epoch {ended.identity.epoch} was already {how}")
