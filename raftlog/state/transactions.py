"""The state machine of a ``__transactions`` partition, which stores the state of each transactional id.

The leader makes all decisions (``raftlog.broker.coordinators.transaction_coordinator``) and logs the complete
new state of the transaction. Applying the entry stores that state. :data:`TRANSITIONS` lists all
transitions::

    (new) --> EMPTY --> ONGOING --> PREPARE_COMMIT --> COMPLETE_COMMIT --> ONGOING (the next one) ...
                           \\-----> PREPARE_ABORT ---> COMPLETE_ABORT ---> ONGOING ...

Once PREPARE_COMMIT or PREPARE_ABORT is committed to the log, the outcome is final. The coordinator then sends
a marker with the outcome to every enlisted partition. When all of them have it, the transaction is complete
(KIP-98).

A single command can commit a transaction and begin the same producer's next one::

    ONGOING, epoch n  -->  ONGOING, epoch n + 1; ``ended``: n, committed, and the partitions that need markers

A transactional id therefore has at most two incomplete transactions: the current one and the last one that
ended. The ended one is complete when all its markers are written, and the current one cannot end before that.

Every time a transaction ends, the transactional id gets a new (producer id, epoch), as in KIP-890. The
outcomes of the last two transactions are always remembered. A repeated request to end a transaction therefore
gets the same response as the first, and can never end the next transaction by mistake.

*Classic* Kafka producers keep their epoch when they end a transaction. Their transactions are numbered within
the epoch. The number only distinguishes their markers, because the producer's requests do not carry it.

An id of ``log.once`` is a transactional id only while an attempt holds it. When the attempt has committed,
the id moves to a compact table (``once_ids``), where it stays until it expires. See
``raftlog.broker.coordinators.once_coordinator``.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple, TypeAlias

import msgspec

from raftlog.errors import InvalidTransaction, RaftlogError, UnknownTransactionalId
from raftlog.raft.types import Entry
from raftlog.record.frame import Buffer
from raftlog.state.command import (
    ApplyMismatch,
    CommandCodec,
    CommandStruct,
    SnapshotStruct,
    decode_snapshot,
)
from raftlog.state.once_ids import CommittedOnceIds, OnceCommit

_SNAPSHOT_VERSION: Final = 4


class Identity(NamedTuple):
    """A producer id and epoch under which a producer may write. Each transaction normally has its own."""

    producer_id: int
    epoch: int


Target: TypeAlias = tuple[bytes, int]
"""A partition that a transaction writes to, as (topic id, partition number)."""


class Phase(IntEnum):
    """The state of the current transaction, with Kafka's names."""

    EMPTY = 0
    """The transactional id has a producer that has not begun a transaction."""
    ONGOING = 1
    PREPARE_COMMIT = 2
    """The commit is decided, but not all markers are written. The next transaction has not begun."""
    PREPARE_ABORT = 3
    COMPLETE_COMMIT = 4
    COMPLETE_ABORT = 5
    DEAD = 6
    """The transactional id does not exist. Never stored."""

    @property
    def is_ending(self) -> bool:
        """True if the outcome is decided, but not all markers have been written."""
        return self in (Phase.PREPARE_COMMIT, Phase.PREPARE_ABORT)


TRANSITIONS: Final[dict[Phase, frozenset[Phase]]] = {
    # From EMPTY: a new producer opens the id, a transaction begins, one that has not begun is aborted, or the
    # id expires.
    Phase.EMPTY: frozenset({Phase.EMPTY, Phase.ONGOING, Phase.COMPLETE_ABORT, Phase.DEAD}),
    # From ONGOING: another partition is enlisted, the transaction commits and the next one begins at once, or
    # it commits or aborts.
    Phase.ONGOING: frozenset({Phase.ONGOING, Phase.PREPARE_COMMIT, Phase.PREPARE_ABORT}),
    Phase.PREPARE_COMMIT: frozenset({Phase.COMPLETE_COMMIT}),
    Phase.PREPARE_ABORT: frozenset({Phase.COMPLETE_ABORT}),
    Phase.COMPLETE_COMMIT: frozenset({Phase.EMPTY, Phase.ONGOING, Phase.COMPLETE_ABORT, Phase.DEAD}),
    Phase.COMPLETE_ABORT: frozenset({Phase.EMPTY, Phase.ONGOING, Phase.COMPLETE_ABORT, Phase.DEAD}),
    Phase.DEAD: frozenset({Phase.EMPTY}),
}
"""The phases that one command can lead to from each phase. DEAD stands for an id that does not exist."""


class Cause(IntEnum):
    """What ended a transaction. The cause determines which error the producer gets."""

    PRODUCER = 0
    """The producer ended the transaction itself."""
    TIMEOUT = 1
    OPERATOR = 2
    FENCED = 3
    """A newer producer took over the transactional id. The fenced producer cannot continue."""


class Ended(msgspec.Struct, frozen=True, array_like=True):
    """The outcome of the last transaction, and the partitions and groups that may lack its marker."""

    identity: Identity
    """The producer id and epoch of the ended transaction, which its markers carry."""
    commit: bool
    cause: Cause = Cause.PRODUCER
    partitions: tuple[Target, ...] = ()
    """The partitions that need a marker. Like ``groups``, this is emptied once all markers are written."""
    groups: tuple[str, ...] = ()
    """The consumer groups whose ``__groups`` partitions need a marker."""
    number: int = 0
    """The transaction's number within the producer epoch, as in ``Transaction.number``."""

    @property
    def is_complete(self) -> bool:
        """True once all of the transaction's markers have been written."""
        return not self.partitions and not self.groups


class Transaction(msgspec.Struct, frozen=True, array_like=True):
    """The state of a transactional id."""

    transactional_id: str
    identity: Identity
    """The producer id and epoch that may write now.

    As soon as a transaction ends, this field holds the pair for the next transaction, which the response
    passes to the producer. If the transaction ended because its producer was fenced, the new pair is not
    given to any producer.
    """
    phase: Phase
    timeout_ms: int
    start_ms: int
    """The log time at which the transaction began.

    That is when its first partition was enlisted, or when the previous transaction committed if one command
    did both. The value is meaningful only in ONGOING and the two PREPARE phases.
    """
    update_ms: int
    """The log time of the last change, which determines when the transactional id expires."""
    coordinator_epoch: int
    """The term of the leader that decided the last change."""
    partitions: tuple[Target, ...] = ()
    """Partitions that are enlisted in the current transaction."""
    groups: tuple[str, ...] = ()
    """Consumer groups that are enlisted in the current transaction."""
    ended: Ended | None = None
    """The last transaction that ended, or None if none has since the current producer opened the id."""
    before: Ended | None = None
    """The outcome of the transaction before ``ended``, or None.

    One command can commit a transaction and begin the next. That next one may be aborted before the producer
    has received the response to its commit. The producer then retries the commit, so both outcomes must be
    remembered.
    """
    topics_version: int = 0
    """A metadata version in which all enlisted topics exist.

    A topic that is missing from this or a later version has been deleted.
    """
    history: int = 0
    """The timeline in which the producer id was allocated. Each forced recovery of the cluster starts a new
    timeline.

    The coordinator uses this to recognise producer ids whose latest state may have been lost. See
    ``raftlog.broker.replication.timelines``.
    """
    number: int = 0
    """The transaction's number within the producer epoch: how many transactions of this epoch ended before
    it.

    Only PutNumberedTransaction stores a number other than 0.
    """

    @property
    def is_ending(self) -> bool:
        """True if a transaction has ended, but not all of its markers have been written."""
        return self.ended is not None and not self.ended.is_complete


class PutTransaction(CommandStruct, frozen=True):
    """Store the new state of a transactional id."""

    type = 1
    transaction: Transaction


class PutNumberedTransaction(PutTransaction, frozen=True):
    """Store the new state of a transactional id whose producer keeps its epoch across transactions."""

    version = 2
    needs_level = 2


class RemoveTransaction(CommandStruct, frozen=True):
    """Delete a transactional id that has expired."""

    type = 2
    transactional_id: str


class OpenOnceId(PutTransaction, frozen=True):
    """Store the first state of a new attempt at an id of ``log.once``."""

    type = 3
    needs_level = 11


class CloseOnceId(CommandStruct, frozen=True):
    """Delete a finished attempt, whose markers are all written. If it has committed, remember its id."""

    type = 4
    needs_level = 11
    transactional_id: str


class ExpireOnceIds(CommandStruct, frozen=True):
    """Forget the ids of ``log.once`` that were committed before this log time."""

    type = 5
    needs_level = 11
    before_ms: int


class PackOnceIds(CommandStruct, frozen=True):
    """Pack this many committed ids of ``log.once``, oldest first, and forget their attempts."""

    type = 6
    needs_level = 12
    count: int


Command: TypeAlias = PutTransaction | RemoveTransaction | CloseOnceId | ExpireOnceIds | PackOnceIds

_codec: Final[CommandCodec[Command]] = CommandCodec(
    "transactions",
    PutTransaction,
    PutNumberedTransaction,
    RemoveTransaction,
    OpenOnceId,
    CloseOnceId,
    ExpireOnceIds,
    PackOnceIds,
)


def encode_command(command: Command) -> bytes:
    """Encode a command as the payload of an entry of kind COMMAND."""
    return _codec.encode(command)


def decode_command(payload: Buffer) -> Command:
    """Decode the payload of a COMMAND entry. Raise UnknownCommand if this release does not support it."""
    return _codec.decode(payload)


class _Snapshot(SnapshotStruct, frozen=True):
    applied_index: int
    transactions: list[Transaction]
    attempts: tuple[str, ...] = ()
    once_digests: bytes = b""
    once_commits: bytes = b""
    once_buckets: dict[int, bytes] = msgspec.field(default_factory=dict)
    once_topics_versions: tuple[tuple[int, int], ...] = ()


def _is_valid_successor(old: Transaction, new: Transaction) -> bool:
    """Return True if the change from ``old`` to ``new`` follows the rules for producer id, epoch and
    transaction number.

    These values may change only when a transaction ends, or when a new producer takes over the transactional
    id. With the same producer id, the pair (epoch, number) must then increase.
    """
    before = (*old.identity, old.number)
    after = (*new.identity, new.number)
    is_later = new.identity.producer_id != old.identity.producer_id or after > before

    if old.phase is Phase.ONGOING:
        is_enlistment = new.phase is Phase.ONGOING and after == before
        ended = new.ended
        records_end = ended is not None and (*ended.identity, ended.number) == before
        return is_enlistment or (is_later and records_end)
    if new.phase is Phase.ONGOING or old.is_ending:
        return after == before
    return is_later


def _is_consistent(transaction: Transaction) -> bool:
    """Return True if the transaction's phase agrees with its other fields."""
    phase = transaction.phase
    ended = transaction.ended
    if phase is Phase.ONGOING:
        return bool(transaction.partitions or transaction.groups)
    if transaction.partitions or transaction.groups or transaction.is_ending is not phase.is_ending:
        return False
    if not phase.is_ending:
        return True
    is_committing = phase is Phase.PREPARE_COMMIT
    return ended is not None and ended.commit is is_committing


class TransactionsState:
    """The transactional ids of one ``__transactions`` partition, as of the entry at ``applied_index``."""

    __slots__ = ("applied_index", "committed_once", "once_attempts", "ongoing", "transactions")

    def __init__(self) -> None:
        self.applied_index = 0
        self.transactions: dict[str, Transaction] = {}
        """Maps each transactional id to its state. The dict is ordered by last change, oldest first, so that
        the search for expired ids can stop early.
        """
        self.ongoing: dict[str, Transaction] = {}
        """The entries of ``transactions`` that have an open transaction."""
        self.once_attempts: dict[str, None] = {}
        """The ids in ``transactions`` that ``log.once`` has opened. The prefix alone does not tell, because
        releases before 1.5 let any producer use it.
        """
        self.committed_once = CommittedOnceIds()

    # -- look up ---------------------------------------------------------------------------------------------

    def transaction(self, transactional_id: str) -> Transaction:
        """Return the state of a transactional id, or raise UnknownTransactionalId."""
        transaction = self.transactions.get(transactional_id)
        if transaction is None:
            raise UnknownTransactionalId(f"transactional id {transactional_id!r} does not exist")
        return transaction

    def ending(self) -> list[Transaction]:
        """Return the transactions that have ended but still lack markers. A new leader resends those
        markers.
        """
        return [transaction for transaction in self.transactions.values() if transaction.is_ending]

    def has_committed_once(self, transactional_id: str) -> bool:
        """Return True for an id of ``log.once`` whose commit is decided and has not expired."""
        if transactional_id in self.once_attempts:
            return self.transactions[transactional_id].phase is Phase.PREPARE_COMMIT
        return self.committed_once.find(transactional_id) is not None

    def once_topics_version(self, transactional_id: str) -> int:
        """Return a metadata version with all topics that a committed id has written to, or 0 if unknown."""
        if transactional_id in self.once_attempts:
            return self.transactions[transactional_id].topics_version
        commit = self.committed_once.find(transactional_id)
        return 0 if commit is None else self.committed_once.topics_version_at(commit.time_ms)

    @property
    def once_id_count(self) -> int:
        """The number of ids of ``log.once`` that have committed, or that an attempt holds."""
        return len(self.committed_once) + len(self.once_attempts)

    def known_commits(self) -> Iterator[tuple[int, int, int]]:
        """Yield the (producer id, epoch, number) of every committed transaction that is still remembered."""
        for transaction in self.transactions.values():
            for ended in (transaction.ended, transaction.before):
                if ended is not None and ended.commit:
                    yield *ended.identity, ended.number
        for commit in self.committed_once.commits():
            yield commit.producer_id, commit.epoch, 0

    # -- decide (leader, on its staged state) ----------------------------------------------------------------

    def check_command(self, command: Command) -> RaftlogError | None:
        """Return an error if no correct leader would propose this command, or else None."""
        if isinstance(command, ExpireOnceIds | PackOnceIds):
            return None
        if isinstance(command, CloseOnceId):
            name = command.transactional_id
            if name not in self.once_attempts or name in self.ongoing:
                return InvalidTransaction(f"cannot close {name!r}: it has no finished attempt")
            return None
        if isinstance(command, RemoveTransaction):
            return self._check_change(command.transactional_id, None)
        return self._check_change(command.transaction.transactional_id, command.transaction)

    def _check_change(self, name: str, new: Transaction | None) -> RaftlogError | None:
        """Return an error if a transactional id cannot get the state ``new``, or be removed if that is
        None.
        """
        # An id of ``log.once`` may commit only one transaction.
        if self.has_committed_once(name):
            return InvalidTransaction(f"cannot change {name!r}: it has committed, and is final")

        old = self.transactions.get(name)
        old_phase = Phase.DEAD if old is None else old.phase
        new_phase = Phase.DEAD if new is None else new.phase
        if new_phase not in TRANSITIONS[old_phase]:
            return InvalidTransaction(
                f"invalid change of a transaction's phase: {old_phase.name} cannot become {new_phase.name}"
            )
        if new is None:
            return None

        if old is not None and not _is_valid_successor(old, new):
            return InvalidTransaction(
                f"producer id and epoch {tuple(new.identity)} cannot follow {tuple(old.identity)}"
            )
        if not _is_consistent(new):
            return InvalidTransaction(f"phase {new_phase.name} contradicts the other fields: {new}")
        # ``once_attempts`` has the ids of ``log.once`` that a producer currently holds. Other producers may
        # commit and begin their next transaction in one step. The id is then ONGOING while its previous
        # transaction is still ending.
        if name in self.once_attempts and new_phase is Phase.ONGOING and new.is_ending:
            return InvalidTransaction(f"the commit of {name!r} cannot begin a second transaction")
        return None

    # -- apply (every replica) -------------------------------------------------------------------------------

    def apply(self, entry: Entry) -> object:
        """Apply the entry that follows ``applied_index``.

        Returns:
            The stored transaction for PutTransaction, the removed one for RemoveTransaction, the closed one
            in phase DEAD for CloseOnceId, and otherwise None.

        Raises:
            ApplyMismatch, UnknownCommand: The replica must halt. The state is unchanged.
        """
        command = _codec.command_of(entry, self.applied_index)
        result = None if command is None else self._apply_command(entry, command)
        self.applied_index = entry.index
        return result

    def _apply_command(self, entry: Entry, command: Command) -> Transaction | None:
        """Apply a command, and return the transaction that it has stored or removed, if any.

        The leader has checked the command before proposing it, so a rejection here raises ApplyMismatch.
        """
        refusal = self.check_command(command)
        if refusal is not None:
            raise ApplyMismatch(
                f"cannot apply the change to a transactional id at index {entry.index}: {refusal}"
            ) from refusal

        if isinstance(command, ExpireOnceIds):
            self.committed_once.expire(command.before_ms)
            return None
        if isinstance(command, PackOnceIds):
            self.committed_once.pack(command.count)
            return None
        if isinstance(command, CloseOnceId):
            return self._close(command.transactional_id, entry.leader_time_ms)
        if isinstance(command, RemoveTransaction):
            return self._remove(command.transactional_id)

        transaction = command.transaction
        # A coordinator's epoch is its Raft term.
        if transaction.coordinator_epoch != entry.term:
            raise ApplyMismatch(
                f"transaction at index {entry.index} was decided in term {transaction.coordinator_epoch}, "
                f"but its entry has term {entry.term}"
            )
        self._put(transaction)
        if isinstance(command, OpenOnceId):
            self.once_attempts[transaction.transactional_id] = None
        return transaction

    def _close(self, name: str, now_ms: int) -> Transaction:
        closed = self._remove(name)
        ended = closed.ended
        if ended is not None:
            if ended.commit:
                self.committed_once.add(name, OnceCommit(now_ms, *ended.identity), closed.topics_version)
            ended = msgspec.structs.replace(ended, partitions=(), groups=())
        return msgspec.structs.replace(closed, phase=Phase.DEAD, ended=ended)

    def _remove(self, name: str) -> Transaction:
        self.once_attempts.pop(name, None)
        return self.transactions.pop(name)

    def _put(self, transaction: Transaction) -> None:
        name = transaction.transactional_id
        # Remove and reinsert the id, so that the dict stays ordered by last use.
        self.transactions.pop(name, None)
        self.transactions[name] = transaction
        if transaction.phase is Phase.ONGOING:
            self.ongoing[name] = transaction
        else:
            self.ongoing.pop(name, None)

    # -- copies ----------------------------------------------------------------------------------------------

    def copy(self) -> TransactionsState:
        """Return an independent copy."""
        copied = type(self)()
        copied.applied_index = self.applied_index
        copied.transactions = self.transactions.copy()
        copied.ongoing = self.ongoing.copy()
        copied.once_attempts = self.once_attempts.copy()
        copied.committed_once = self.committed_once.copy()
        return copied

    def distrust_producers(self) -> None:
        """Treat every producer id as one from before a forced recovery, because entries of the log are lost.

        A lost entry may have enlisted a partition, and its transaction would then commit only in the others.
        The coordinator therefore aborts the open transactions, and gives each producer a new id.
        """
        for transactional_id, transaction in self.transactions.items():
            self.transactions[transactional_id] = msgspec.structs.replace(transaction, history=-1)

    def snapshot(self) -> bytes:
        """Encode the whole state for :meth:`restore`."""
        digests, commits, buckets = self.committed_once.encode()
        snapshot = _Snapshot(
            _SNAPSHOT_VERSION,
            applied_index=self.applied_index,
            transactions=list(self.transactions.values()),
            attempts=tuple(self.once_attempts),
            once_digests=digests,
            once_commits=commits,
            once_buckets=dict(buckets),
            once_topics_versions=tuple(self.committed_once.topics_versions),
        )
        return msgspec.msgpack.encode(snapshot)

    @classmethod
    def restore(cls, data: Buffer) -> TransactionsState:
        """Restore the state that :meth:`snapshot` encoded.

        Raises:
            UnknownSnapshot: The data has an unknown version, or is not a snapshot of this state machine.
        """
        state = decode_snapshot(data, _Snapshot, oldest=2, newest=_SNAPSHOT_VERSION)
        restored = cls()
        restored.applied_index = state.applied_index
        restored.once_attempts = dict.fromkeys(state.attempts)
        restored.committed_once = CommittedOnceIds.decode(
            state.once_digests, state.once_commits, state.once_buckets, state.once_topics_versions
        )
        # ``transactions`` must be ordered by last use, because the search for expired ids relies on that
        # order. Sort the entries here, because the snapshots of earlier releases store them in order of
        # creation.
        for transaction in sorted(state.transactions, key=lambda stored: stored.update_ms):
            restored._put(transaction)
        return restored

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, TransactionsState):
            return False
        return all(getattr(self, name) == getattr(other, name) for name in self.__slots__)
