"""Every error that raftlog raises.

Three class attributes, of which at most one is True, say what to do about an error:

============= ============================================ ================================================
attribute     meaning                                      what to do
============= ============================================ ================================================
``retriable`` the same call may succeed later              call again; the client has retried until its
                                                           timeout
``abortable`` the transaction cannot commit any more       abort it, and do its work again in the next one
``fatal``     this producer, consumer or Log cannot be     close it, and open another one if the hint says
              used any more                                so
none of them  the call was wrong, or what it names does    correct the call
              not exist
============= ============================================ ================================================

Outside of a transaction, an abortable error concerns only the records or offsets that it names. There are two
more attributes:

``indeterminate``
    True: the operation may or may not have taken effect. False: it has certainly not.
``hint``
    what to do, in a sentence.

Errors keep all of this when they are pickled, as by Ray, and when a broker sends them to a client: as (class
name, message, details), from which :func:`from_wire` makes the same class again.
"""

from __future__ import annotations

from typing import Any, ClassVar


class RaftlogError(Exception):
    """Base of all errors of raftlog.

    Args:
        message: what happened, and to which topic, partition or setting.
        details: plain values (str, int, float, bool, None, and lists or dicts of them), which are attributes
            of the error. ``indeterminate`` and ``hint`` override those of the class.
    """

    retriable: ClassVar[bool] = False
    abortable: ClassVar[bool] = False
    fatal: ClassVar[bool] = False
    indeterminate: bool = False
    hint: str = ""

    def __init__(self, message: str = "", **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details = details
        if "indeterminate" in details:
            self.indeterminate = bool(details["indeterminate"])
        if "hint" in details:
            self.hint = str(details["hint"])

    def __getattr__(self, name: str) -> Any:
        details = self.__dict__.get("details")
        if details is not None and name in details:
            return details[name]
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def __str__(self) -> str:
        return f"{self.message} ({self.hint})" if self.hint else self.message

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.message, self.details)


def _rebuild(cls: type[RaftlogError], message: str, details: dict[str, Any]) -> RaftlogError:
    return cls(message, **details)


def to_wire(error: RaftlogError) -> tuple[str, str, dict[str, Any]]:
    """Return (class name, message, details) for an error response."""
    return type(error).__name__, error.message, error.details


def from_wire(name: str, message: str, details: dict[str, Any]) -> RaftlogError:
    """Make the error that :func:`to_wire` has described. A class that this release does not know becomes a
    RaftlogError."""
    cls = _all_subclasses().get(name)
    if cls is None:
        return RaftlogError(f"{name}: {message}", **details)
    return cls(message, **details)


def _all_subclasses() -> dict[str, type[RaftlogError]]:
    found: dict[str, type[RaftlogError]] = {}
    stack: list[type[RaftlogError]] = [RaftlogError]
    while stack:
        cls = stack.pop()
        found[cls.__name__] = cls
        stack.extend(cls.__subclasses__())
    return found


# -- what the caller passed ----------------------------------------------------------------------------------


class ConfigError(RaftlogError, ValueError):
    """An unknown or contradictory setting, or a value out of its range."""


class InvalidTopic(RaftlogError, ValueError):
    """A topic name that is not 1 to 249 of [a-zA-Z0-9._-], or is "." or ".."."""


class UnknownTopic(RaftlogError):
    """There is no topic of that name."""

    hint = "create it with log.create_topic(name); log.topics() lists those that exist"


class UnknownPartition(RaftlogError):
    """The topic has no partition of that number."""


class TopicExists(RaftlogError):
    """A topic of that name exists already."""

    hint = "pass exist_ok=True to accept it"


class InvalidReplicationFactor(RaftlogError, ValueError):
    """The replication factor is higher than the number of brokers, or below 1."""


class InvalidRecord(RaftlogError, TypeError):
    """A key, value, header or timestamp has the wrong type."""


class RecordTooLarge(RaftlogError, ValueError):
    """A record or batch is larger than the limit, and was not buffered."""


class SerializationError(RaftlogError, ValueError):
    """A serializer has raised an exception for a key or value."""


class DeserializationError(RaftlogError, ValueError):
    """A deserializer has raised an exception for a record. Details: topic, partition, offset."""

    hint = "seek past it with consumer.seek(topic_partition, offset + 1)"


# -- damaged bytes -------------------------------------------------------------------------------------------


class CorruptFrame(RaftlogError, ValueError):
    """A log frame is incomplete, has an unknown version, or its checksum does not match."""


class CorruptBatch(RaftlogError, ValueError):
    """A record batch is damaged, or its header contradicts its records. Nothing was appended."""


# -- cluster and connection ----------------------------------------------------------------------------------


class NotRunning(RaftlogError):
    """No cluster of that name answers."""

    hint = "start one with raftlog.start() or `raftlog start`"


class NoRay(NotRunning):
    """There is no Ray cluster to connect to."""

    hint = "start one with `ray start --head`, or set RAY_ADDRESS to that of a running one"


class AlreadyRunning(RaftlogError):
    """A new cluster was requested, but one of that name is running. Nothing was changed."""

    hint = "shut it down first, or give the new cluster another name"


class ClusterInUse(RaftlogError):
    """``shutdown`` was refused because clients are connected. Details: clients."""

    hint = "close them, or pass force=True"


class IncompatibleVersion(RaftlogError):
    """Client and broker, or two brokers, have no protocol version in common."""

    hint = "install the same raftlog release on both sides"


class NeedsUpgrade(RaftlogError):
    """The cluster's feature level is too low for this request. Details: level, needed."""

    hint = "when every broker runs the new release, run `raftlog upgrade`"


class AuthenticationFailed(RaftlogError):
    """The peer does not know the cluster's secret."""


class UntrustedCertificate(AuthenticationFailed):
    """The certificate of a broker was refused: it has expired, is for another host, or was signed by an
    authority that this client does not trust."""


class TlsRequired(RaftlogError):
    """The broker takes connections with TLS only."""


class PermissionDenied(RaftlogError, PermissionError):
    """The user may not do that. Details: principal, operation, resource, name."""

    hint = "`raftlog acls` lists and changes who may do what"


class UnknownUser(RaftlogError):
    """There is no user of that name."""


class UserExists(RaftlogError):
    """A user of that name exists already."""

    hint = "log.set_password(name, password) gives it another password"


class StaleIncarnation(RaftlogError):
    """A newer process of the same broker has taken over, so this one has to stop. Details: broker_id,
    incarnation, newest."""

    fatal = True
    hint = "nothing is to be done: its successor works"


class ProtocolError(RaftlogError):
    """The peer has violated the protocol, and the connection is closed."""


class ConnectionLost(RaftlogError, ConnectionError):
    """The connection has broken, or could not be opened."""

    retriable = True


class RequestTimeout(RaftlogError, TimeoutError):
    """There was no response in time. The request may or may not have been executed."""

    retriable = True
    indeterminate = True


class NotLeader(RaftlogError):
    """This replica does not lead the partition; nothing was changed. Details: leader (broker id or None),
    term."""

    retriable = True


class LeadershipLost(RaftlogError):
    """The leader has stepped down before the write was committed. The write may or may not be committed
    later."""

    retriable = True
    indeterminate = True


class UnknownReplica(RaftlogError):
    """The broker does not host this partition, any more or yet."""

    retriable = True


class Busy(RaftlogError):
    """The broker cannot accept the request now, for example because too many are in flight. Nothing was
    changed."""

    retriable = True


class StaleController(RaftlogError):
    """A newer controller has taken over."""

    fatal = True
    hint = "nothing is to be done: its successor works"


# -- storage -------------------------------------------------------------------------------------------------


class StorageFull(RaftlogError, OSError):
    """The broker's device is full. Writes are refused until there is room; reads continue."""

    retriable = True


class StorageFailed(RaftlogError, OSError):
    """A read, write or sync has failed. After a failed sync, a file is not used again without a full
    check."""


class ArchiveUnavailable(RaftlogError, ConnectionError):
    """The archive's store does not answer, or not now. The message names the object."""

    retriable = True


class ArchiveRefused(RaftlogError, PermissionError):
    """The archive's store refuses, and will again: a right is missing, or the bucket. The message names the
    object."""

    hint = "`raftlog archive check URL` says what is missing"


class ArchiveInUse(ArchiveRefused):
    """Another cluster has gone on from what is in the archive. Nothing was started or changed."""


class ArchiveTaken(ArchiveInUse):
    """Another cluster has gone on from the archive, and this one may not write any more. It can be read."""

    hint = "take_over=True (--take-over) goes on with these disks all the same"


class DataDirError(RaftlogError):
    """The data directory cannot be used. The message names the file, and says what to do."""

    fatal = True


class DataDirLocked(DataDirError):
    """Another running broker uses the directory."""


class ForeignDataDir(DataDirError):
    """The directory belongs to another cluster or broker."""


class DataNotFound(DataDirError):
    """A cluster's data is not where it was, or an archive has none to read. Nothing was started. Details:
    path."""

    hint = "name the present directory with data_dir=…, or start an empty cluster with new=True"


class DataNotNew(DataDirError):
    """An empty cluster was requested, but the directory has data. Nothing was started."""

    hint = "name another directory with data_dir=…, or move this data away"


class DamagedData(DataDirError):
    """Bytes that are known to be synced are damaged. They are no torn tail of the last write, so they are
    never truncated."""


class RecoveryRefused(DataDirError):
    """``raftlog recover`` is not necessary, or not safe with these directories."""

    hint = "nothing was changed"


# -- producing -----------------------------------------------------------------------------------------------


class DeliveryTimeout(RaftlogError, TimeoutError):
    """A record was not acknowledged within ``delivery_timeout_ms``. If ``indeterminate``, it may have been
    written."""

    abortable = True
    hint = "in a transaction: abort it and do its work again; without one, sending again may write it twice"


class DeliveryFailed(RaftlogError):
    """Records failed whose result nobody has asked for. Details: failures, a text for each."""


class BufferFull(RaftlogError, TimeoutError):
    """The producer's buffer had no room within ``max_block_ms``, and the record was not buffered."""

    retriable = True


class OutOfOrderSequence(RaftlogError):
    """A batch does not follow the producer's last one in this partition, because one in between is missing.
    Nothing was appended."""

    abortable = True
    hint = "in a transaction: abort it and do its work again; without one, send the record again"


class DuplicateSequence(RaftlogError):
    """The batch was written before, so long ago that the partition no longer remembers its offset."""

    abortable = True
    hint = "nothing has to be done: the batch is in the log"


class ProducerFenced(RaftlogError):
    """A newer producer with the same transactional id has taken over."""

    fatal = True
    hint = "leave the work to the newer producer, or give each producer its own transactional_id"


class UnknownProducer(RaftlogError):
    """The partition has forgotten this producer, which has not written to it for ``producer_expiry_ms``."""

    abortable = True
    hint = "in a transaction: abort it and do its work again; without one, sending again may write it twice"


# -- consuming -----------------------------------------------------------------------------------------------


class OffsetOutOfRange(RaftlogError):
    """The offset is below the partition's start or above its end. Details: start, end."""


class LogTruncated(RaftlogError):
    """The log no longer has the records that the consumer has read last, because a topic with
    ``flush="interval"`` lost them in a power cut. Details: offset, up to which the log agrees with what was
    read."""

    hint = "continue with consumer.seek(topic_partition, error.offset)"


class ConcurrentUse(RaftlogError, RuntimeError):
    """Two threads have used a consumer at the same time."""


# -- transactions --------------------------------------------------------------------------------------------


class ConcurrentTransactions(RaftlogError):
    """The last transaction of the same transactional id has not ended completely. Nothing was changed."""

    retriable = True


class InvalidTransaction(RaftlogError):
    """The transaction's state does not allow this call: it has not begun, or it has ended, perhaps in the
    other way than requested. Nothing was changed."""

    abortable = True
    hint = "abort it and begin the next one"


class TransactionAborted(RaftlogError):
    """The transaction was aborted, or can only be aborted. Readers of committed records never see it."""

    abortable = True
    hint = "abort it here too, and do its work again in the next one"


class TransactionTimedOut(TransactionAborted, TimeoutError):
    """The transaction was aborted because it was open for longer than its timeout."""

    hint = "do its work again in the next one; transaction_timeout_ms gives it more time"


class CommitInDoubt(RaftlogError, TimeoutError):
    """The coordinator has not answered the commit. The transaction is committed, or will be aborted."""

    retriable = True
    indeterminate = True
    hint = "call txn.commit() again: it commits, or says that the transaction was aborted"


class UnknownTransactionalId(RaftlogError):
    """The transactional id does not exist: it was never used, or has expired."""

    fatal = True
    hint = "`raftlog transactions list --all` shows those that exist; a new producer creates it again"


class StaleCoordinator(RaftlogError):
    """A newer coordinator of the transaction has taken over. Details: epoch, which is its term."""

    fatal = True
    hint = "nothing is to be done: its successor works"


# -- groups --------------------------------------------------------------------------------------------------


class StaleMember(RaftlogError):
    """The member is not in the group, has another epoch there, or has lost the partition to another member.
    Nothing was changed. Details: member_epoch (its present epoch; -1: it is not in the group)."""

    abortable = True
    hint = (
        "drop the work on lost partitions, which their new owner repeats; the consumer joins again by itself"
    )


class UnknownGroup(RaftlogError):
    """There is no consumer group of that name."""


class GroupNotEmpty(RaftlogError):
    """The call needs a group without members, and this one has some. Details: members."""

    hint = "close its consumers first"


class UnstableOffsets(RaftlogError):
    """An open transaction contains offsets of these partitions. The group's position is known when it has
    ended."""

    retriable = True


class StaleOffsets(RaftlogError):
    """The group's offsets have changed since these records were read: another process has committed them, or
    somebody has reset the group. Nothing was written."""

    abortable = True
    hint = "read again from the group's present offsets, and do the work again"


# -- queues --------------------------------------------------------------------------------------------------


class UnknownQueue(RaftlogError):
    """The topic has no queue of that group. Details: group."""

    hint = "log.queue(topic, group=…) creates it when it is first used"


class UnknownTask(RaftlogError, LookupError):
    """There is no task of that id, or its record was removed."""


class TaskLost(RaftlogError):
    """The task is not this worker's any more: somebody else has it, has finished it, or has cancelled it.
    Details: offsets, if there are several."""

    abortable = True
    hint = "drop what was done for it; whoever has it now does it"


class TaskFailed(RaftlogError):
    """The task has failed for good, and is in the topic of dead letters. Details: reason."""

    hint = "`raftlog dead-letters` lists dead letters, and gives them out again"


class TaskCancelled(RaftlogError):
    """Somebody has cancelled the task before it was finished."""


# -- handles -------------------------------------------------------------------------------------------------


class Closed(RaftlogError, RuntimeError):
    """The producer, consumer or Log was closed."""

    fatal = True
    hint = "open a new one"


class UseAfterFork(RaftlogError, RuntimeError):
    """The producer, consumer or Log belongs to the parent process."""

    fatal = True
    hint = "make a new one in the child process"


class NotPicklable(RaftlogError, TypeError):
    """A producer or consumer cannot be passed to another process. Pass the Log, which can, and create it
    there."""


class TiedToProcess(RaftlogError):
    """The same, for what is passed to a task or actor of Ray. If that raises a TypeError, as pickling does,
    Ray hides the reason behind a long report of its own."""
