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
    """An unknown or contradictory setting, or a value out of its range.

    Remedy: Correct the setting or argument that the message names.
    """


class InvalidTopic(RaftlogError, ValueError):
    """A topic name that is not 1 to 249 of [a-zA-Z0-9._-], or is "." or "..".

    Remedy: Choose a name of these characters.
    """


class UnknownTopic(RaftlogError):
    """There is no topic of that name."""

    hint = "create it with log.create_topic(name); log.topics() lists those that exist"


class UnknownPartition(RaftlogError):
    """The topic has no partition of that number.

    Remedy: Partitions are numbered from 0; ``raftlog topics describe TOPIC`` lists them.
    """


class TopicExists(RaftlogError):
    """A topic of that name exists already."""

    hint = "pass exist_ok=True to accept it"


class InvalidReplicationFactor(RaftlogError, ValueError):
    """The replication factor is higher than the number of brokers, or below 1.

    Remedy: Ask for fewer replicas, leave the number to raftlog, or add brokers.
    """


class InvalidRecord(RaftlogError, TypeError):
    """A key, value, header or timestamp has the wrong type.

    Remedy: Pass the type that the message names, or give the producer a serializer, such as
    ``value_serializer=raftlog.serde.json``.
    """


class RecordTooLarge(RaftlogError, ValueError):
    """A record or batch is larger than the limit, and was not buffered.

    Remedy: Send a smaller record, or raise the limit that the message names, such as the topic's
    ``max_message_bytes``.
    """


class SerializationError(RaftlogError, ValueError):
    """A serializer has raised an exception for a key or value.

    Remedy: Correct the value or the serializer. The record was not sent.
    """


class DeserializationError(RaftlogError, ValueError):
    """A deserializer has raised an exception for a record. Details: topic, partition, offset."""

    hint = "seek past it with consumer.seek(topic_partition, offset + 1)"


class ProcessingFailed(RaftlogError):
    """A worker of ``log.process`` with ``on_error="raise"`` has stopped at a record: its function has raised,
    which is this error's cause, or an output was refused. Details: topic, partition, offset."""

    hint = "mend the function and start it again: it goes on from what the group has committed"


# -- damaged bytes -------------------------------------------------------------------------------------------


class CorruptFrame(RaftlogError, ValueError):
    """A log frame is incomplete, has an unknown version, or its checksum does not match.

    Remedy: Brokers repair damaged logs from other replicas. If it comes again, check the broker's disk with
    ``raftlog verify`` while the broker is stopped.
    """


class CorruptBatch(RaftlogError, ValueError):
    """A record batch is damaged, or its header contradicts its records. For a producer, nothing was appended.
    For a consumer, the message names the offsets that cannot be read.

    Remedy: A producer sends the records again. A consumer seeks past them; ``raftlog consume TOPIC
    --skip-unreadable`` reads all others.
    """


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
    """The login has failed: the user's password or token is wrong or has expired, or the peer does not know
    the cluster's secret.

    Remedy: Check the user and the password or token. The broker's log says what was wrong, and ``raftlog
    users passwd NAME`` sets another password.
    """


class UntrustedCertificate(AuthenticationFailed):
    """The certificate of a broker was refused: it has expired, is for another host, or was signed by an
    authority that this client does not trust.

    Remedy: Write the certificate of the cluster's authority to a file with ``raftlog ca``, and name it as
    ``ca_file`` or RAFTLOG_CA_FILE. Renew a certificate that has expired, and connect to a host that it names.
    """


class TlsRequired(RaftlogError):
    """The broker takes connections with TLS only.

    Remedy: Connect with ``ca_file`` or RAFTLOG_CA_FILE; Kafka clients with ``security.protocol=SSL`` or
    ``SASL_SSL``.
    """


class PermissionDenied(RaftlogError, PermissionError):
    """The user may not do that. Details: principal, operation, resource, name."""

    hint = "`raftlog acls` lists and changes who may do what"


class UnknownUser(RaftlogError):
    """There is no user of that name.

    Remedy: ``raftlog users list`` shows the users, and ``raftlog users add NAME`` adds one.
    """


class UserExists(RaftlogError):
    """A user of that name exists already."""

    hint = "log.set_password(name, password) gives it another password"


class StaleIncarnation(RaftlogError):
    """A newer process of the same broker has taken over, so this one has to stop. Details: broker_id,
    incarnation, newest."""

    fatal = True
    hint = "nothing is to be done: its successor works"


class ProtocolError(RaftlogError):
    """The peer has violated the protocol, and the connection is closed.

    Remedy: Check that the address is a broker's own port, and not that for Kafka clients or another
    program's. Otherwise it is a bug: report the message.
    """


class ConnectionLost(RaftlogError, ConnectionError):
    """The connection has broken, or could not be opened.

    Remedy: Clients try again by themselves until their timeout. After that, ``raftlog status`` says which
    brokers run. Check that their ports can be reached from here.
    """

    retriable = True


class RequestTimeout(RaftlogError, TimeoutError):
    """There was no response in time. The request may or may not have been executed.

    Remedy: ``raftlog status`` says what is wrong. Call again; where twice would do harm, first look whether
    the call has taken effect.
    """

    retriable = True
    indeterminate = True


class NotLeader(RaftlogError):
    """This replica does not lead the partition; nothing was changed. Details: leader (broker id or None),
    term.

    Remedy: Clients try again by themselves until their timeout. If it lasts, ``raftlog status`` says which
    partitions have no leader, and why.
    """

    retriable = True


class LeadershipLost(RaftlogError):
    """The leader has stepped down before the write was committed. The write may or may not be committed
    later.

    Remedy: Producers send again by themselves, without writing twice. Before you repeat another call, look
    whether it has taken effect.
    """

    retriable = True
    indeterminate = True


class UnknownReplica(RaftlogError):
    """The broker does not host this partition, any more or yet.

    Remedy: Clients try again by themselves until their timeout. If it lasts, ``raftlog status`` says where
    the replicas are.
    """

    retriable = True


class Busy(RaftlogError):
    """The broker cannot accept the request now, for example because too many are in flight. Nothing was
    changed.

    Remedy: Clients try again by themselves until their timeout. If it lasts, lower the load or add brokers.
    """

    retriable = True


class StaleController(RaftlogError):
    """A newer controller has taken over."""

    fatal = True
    hint = "nothing is to be done: its successor works"


# -- storage -------------------------------------------------------------------------------------------------


class StorageFull(RaftlogError, OSError):
    """The broker's device is full. Writes are refused until there is room; reads continue.

    Remedy: Enlarge the disk, add nodes, delete topics, or lower their retention with ``raftlog topics
    alter``. These commands work on a full disk, too.
    """

    retriable = True


class StorageFailed(RaftlogError, OSError):
    """A read, write or sync has failed. After a failed sync, a file is not used again without a full check.

    Remedy: Look for the reason in the broker's and the kernel's log, and repair or replace the disk. Other
    replicas take over meanwhile.
    """


class ArchiveUnavailable(RaftlogError, ConnectionError):
    """The archive's store does not answer, or not now. The message names the object.

    Remedy: Try again later. ``raftlog archive check URL`` tries the store from this node.
    """

    retriable = True


class ArchiveRefused(RaftlogError, PermissionError):
    """The archive's store refuses, and will again: a right is missing, or the bucket. The message names the
    object."""

    hint = "`raftlog archive check URL` says what is missing"


class ArchiveInUse(ArchiveRefused):
    """Another cluster has gone on from what is in the archive. Nothing was started or changed.

    Remedy: Use the cluster that has the archive, or name another archive. If that cluster is gone for good,
    ``take_over=True`` (``--take-over``) goes on from what it has saved.
    """


class ArchiveTaken(ArchiveInUse):
    """Another cluster has gone on from the archive, and this one may not write any more. It can be read."""

    hint = "take_over=True (--take-over) goes on with these disks all the same"


class DataDirError(RaftlogError):
    """The data directory cannot be used. The message names the file, and says what to do.

    Remedy: Do what the message says. ``raftlog verify DIRECTORY`` checks a directory without changing it.
    """

    fatal = True


class DataDirLocked(DataDirError):
    """Another running broker uses the directory.

    Remedy: Stop the process that the message names, or choose another directory.
    """


class ForeignDataDir(DataDirError):
    """The directory belongs to another cluster or broker.

    Remedy: Name this cluster's own directory with ``data_dir``, or move away the one that does not belong to
    it.
    """


class DataNotFound(DataDirError):
    """A cluster's data is not where it was, or an archive has none to read. Nothing was started. Details:
    path."""

    hint = "name the present directory with data_dir=…, or start an empty cluster with new=True"


class DataNotNew(DataDirError):
    """An empty cluster was requested, but the directory has data. Nothing was started."""

    hint = "name another directory with data_dir=…, or move this data away"


class DamagedData(DataDirError):
    """Bytes that are known to be synced are damaged. They are no torn tail of the last write, so they are
    never truncated.

    Remedy: Brokers repair such data from other replicas, and ``raftlog status`` shows it. Check the disk with
    ``raftlog verify`` while the broker is stopped. Without an intact copy, go on from a backup or the
    archive.
    """


class RecoveryRefused(DataDirError):
    """``raftlog recover`` is not necessary, or not safe with these directories.

    Remedy: Nothing was changed. Do what the message says; if a majority of the brokers has its data,
    ``raftlog start`` is enough.
    """

    hint = "nothing was changed"


# -- producing -----------------------------------------------------------------------------------------------


class DeliveryTimeout(RaftlogError, TimeoutError):
    """A record was not acknowledged within ``delivery_timeout_ms``. If ``indeterminate``, it may have been
    written."""

    abortable = True
    hint = "in a transaction: abort it and do its work again; without one, sending again may write it twice"


class DeliveryFailed(RaftlogError):
    """Records were not delivered, and the program has not asked for their results. Details: failures, a text
    for each.

    Remedy: ``failures`` says why each has failed. To learn of it earlier, call ``result()`` on what ``send``
    returns.
    """


class BufferFull(RaftlogError, TimeoutError):
    """The producer's buffer had no room within ``max_block_ms``, and the record was not buffered.

    Remedy: Send the record again, and more slowly, or raise ``buffer_bytes`` or ``max_block_ms``. If nothing
    is acknowledged at all, ``raftlog status`` says why.
    """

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
    """The offset is below the partition's start or above its end. Details: start, end.

    Remedy: Seek to an offset from ``start`` to ``end``, or let ``auto_offset_reset`` choose one. If retention
    has removed records that were not read yet, keep them for longer.
    """


class LogTruncated(RaftlogError):
    """The log no longer has the records that the consumer has read last, because a topic with
    ``flush="interval"`` lost them in a power cut. Details: offset, up to which the log agrees with what was
    read."""

    hint = "continue with consumer.seek(topic_partition, error.offset)"


class ConcurrentUse(RaftlogError, RuntimeError):
    """Two threads or tasks have used a consumer at the same time.

    Remedy: Give each thread or task a consumer of its own.
    """


# -- transactions --------------------------------------------------------------------------------------------


class ConcurrentTransactions(RaftlogError):
    """The last transaction of the same transactional id has not ended completely. Nothing was changed.

    Remedy: Clients try again by themselves until their timeout. If it lasts, ``raftlog transactions list``
    shows the transaction.
    """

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
    """There is no consumer group of that name.

    Remedy: ``raftlog groups list`` shows the groups. One exists from when a consumer joins it or commits.
    """


class GroupNotEmpty(RaftlogError):
    """The call needs a group without members, and this one has some. Details: members."""

    hint = "close its consumers first"


class UnstableOffsets(RaftlogError):
    """An open transaction contains offsets of these partitions. The group's position is known when it has
    ended.

    Remedy: Wait until the transaction ends or times out. ``raftlog transactions list`` shows it, and
    ``raftlog transactions abort`` ends it at once.
    """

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
    """There is no task of that id, or its record was removed.

    Remedy: Pass an id that ``put`` has returned for this queue. If the record was removed, put the task
    again.
    """


class TaskLost(RaftlogError):
    """The task is not this worker's any more: somebody else has it, has finished it, or has cancelled it.
    Details: offsets, if there are several."""

    abortable = True
    hint = "drop what was done for it; whoever has it now does it"


class TaskFailed(RaftlogError):
    """The task has failed for good, and is in the topic of dead letters. Details: reason."""

    hint = "`raftlog dead-letters` lists dead letters, and gives them out again"


class TaskCancelled(RaftlogError):
    """Somebody has cancelled the task before it was finished.

    Remedy: If the task is still wanted, put it again, or run ``raftlog tasks retry``.
    """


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
    """A producer or consumer was pickled, but it cannot be passed to another process.

    Remedy: Pass the Log, which can be passed, and create the producer or consumer there.
    """


class TiedToProcess(RaftlogError):
    """A producer or consumer was passed to a task or actor of Ray. This is no TypeError, as NotPicklable is,
    because Ray would hide that behind a long report of its own.

    Remedy: Pass the Log, and create the producer or consumer in the task or actor.
    """
