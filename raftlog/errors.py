"""Every error that raftlog raises.

Three class attributes say how to handle an error. At most one of them is True:

============= ============================================ ================================================
attribute     meaning                                      what to do
============= ============================================ ================================================
``retriable`` the same call may succeed later              call again; the client has already retried until
                                                           its timeout
``abortable`` the transaction can no longer commit         abort it, and redo its work in a new transaction
``fatal``     this producer, consumer or Log can no        close it, and open another one if the hint says
              longer be used                               so
none of them  the call was wrong, or refers to something   correct the call
              that does not exist
============= ============================================ ================================================

Outside a transaction, an abortable error affects only the records or offsets that it names. Errors have two
more attributes:

``indeterminate``
    True if the operation may or may not have taken effect, and False if it certainly has not.
``hint``
    One sentence that says what to do. In a suggested command, raftlog replaces ``--cluster NAME`` with the
    right option wherever it knows the cluster.

Errors keep these attributes when they are pickled, when ``ray.get`` raises them, and when a broker sends them
to a client. A broker sends (class name, message, details), from which :func:`from_wire` rebuilds the error.
"""

from typing import Any, ClassVar


class RaftlogError(Exception):
    """Base class of all raftlog errors.

    Args:
        message: what happened, and to which topic, partition or setting.
        details: plain values (str, int, float, bool, None, and lists or dicts of them), which become
            attributes of the error. ``indeterminate`` and ``hint`` override the class's defaults.
    """

    retriable: ClassVar[bool] = False
    abortable: ClassVar[bool] = False
    fatal: ClassVar[bool] = False
    indeterminate: bool = False
    hint: str = ""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        # ``ray.get`` raises an object of a new class, which derives from RayTaskError and the error's class.
        # That object forwards only the attributes that its class lacks, so the class's defaults would hide
        # the error's own values.
        if any(base.__name__ == "RayTaskError" for base in cls.__bases__):
            for name in ("indeterminate", "hint"):
                setattr(cls, name, _FromCause(name))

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
        rebuild = _rebuild, (type(self), self.message, self.details)
        # Unpickling rebuilds the error from ``details``. If the hint was changed after the error was created,
        # for example to add the cluster's name, ``details`` lacks the new hint, so pickle it separately.
        is_changed = self.hint != self.details.get("hint", type(self).hint)
        return (*rebuild, {"hint": self.hint}) if is_changed else rebuild


class _FromCause:
    """Reads an attribute from the error that Ray has wrapped."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, wrapper: Any, owner: type[RaftlogError]) -> Any:
        source = super(owner, owner) if wrapper is None else wrapper.cause
        return getattr(source, self._name)


def _rebuild(cls: type[RaftlogError], message: str, details: dict[str, Any]) -> RaftlogError:
    return cls(message, **details)


# -- what the caller passed ----------------------------------------------------------------------------------


class ConfigError(RaftlogError, ValueError):
    """A setting is unknown, contradicts another one, or has a value that is out of range.

    Remedy: Correct the setting or argument that the message names.
    """


class InvalidTopic(RaftlogError, ValueError):
    """A topic name is invalid. It must have 1 to 249 characters from [a-zA-Z0-9._-], and must not be "." or
    "..".

    Remedy: Choose a name that follows these rules.
    """


class UnknownTopic(RaftlogError):
    """There is no topic with this name."""

    hint = "create it with log.create_topic(name); log.topics() lists the existing topics"


class UnknownPartition(RaftlogError):
    """The topic has no partition with this number.

    Remedy: Partitions are numbered from 0; ``raftlog topics describe TOPIC`` lists them.
    """


class TopicExists(RaftlogError):
    """A topic with this name already exists."""

    hint = "pass exist_ok=True to use the existing topic"


class InvalidReplicationFactor(RaftlogError, ValueError):
    """The replication factor is greater than the number of brokers, or less than 1.

    Remedy: Request fewer replicas, let raftlog choose the number, or add brokers.
    """


class InvalidRecord(RaftlogError, TypeError):
    """A key, value, header or timestamp has the wrong type, or a processor cannot use a record.

    In ``dead_letter_on``, this class also stands for RecordTooLarge, and for a DeserializationError or a
    SerializationError that blames the value. It thus covers bad JSON, a missing field, a value that does not
    fit its schema, a rejected output and oversized state, but not a schema registry that is down.

    Remedy: Pass the type that the message names, or give the producer a serializer, such as
    ``value_serializer=raftlog.serde.json``.
    """


class InvalidField(InvalidRecord):
    """A record's value lacks a field that an aggregate, ``regroup`` or ``EventTime`` needs, or the field
    cannot be used.

    Remedy: Correct the name of the field if it is misspelt. Otherwise skip such records with
    ``dead_letter_on=raftlog.errors.InvalidRecord``.
    """


class RecordTooLarge(RaftlogError, ValueError):
    """A record or batch is larger than the limit, and was not buffered.

    Remedy: Send a smaller record, or raise the limit that the message names, such as the topic's
    ``max_message_bytes``.
    """


class SerializationError(RaftlogError, ValueError):
    """A serializer raised an exception for a key or value, or JSON cannot represent a part of the value.

    Remedy: Correct the value or the serializer. The record was not sent.
    """


class DeserializationError(RaftlogError, ValueError):
    """A deserializer or ``record.json()`` failed for a record. Details: topic, partition, offset."""

    hint = "seek past it with consumer.seek(topic_partition, offset + 1)"


class AmbiguousKey(RaftlogError):
    """A table has seen records of one key in two partitions. Partitions have no common order, so the key's
    newest value is unknown. Details: topic.

    Remedy: Give all producers the same partitioner, and do not add partitions to the topic. Then write the
    current values to a new topic, and read that one.
    """


class TimeLimitExceeded(RaftlogError, TimeoutError):
    """A call of a processor's or a queue's function has not returned within ``time_limit``.

    Remedy: Find out what the call waits for, or skip such records with
    ``dead_letter_on=raftlog.errors.TimeLimitExceeded``.
    """


class WorkerDied(RaftlogError):
    """The processes of several workers have died while they worked on the same record or task.

    Remedy: Find out why the record crashes the process, or skip such records with
    ``dead_letter_on=raftlog.errors.WorkerDied``.
    """


class ProcessingFailed(RaftlogError):
    """A worker of ``log.process`` or ``queue.work`` has stopped, and has left its failing records unconsumed.

    A run with ``until`` stops if a worker's calls have only failed for three minutes, or for ten seconds if
    none has ever succeeded. It also raises this error after Ctrl-C. Any worker stops after ``failures_max``
    dead letters in a row, at a record that has used up its retries with ``on_error="raise"``, or when too
    many calls hang beyond their ``time_limit``. Details: topic, partition, offset.
    """

    hint = "fix the function and start it again: it resumes from the group's committed offsets"


class StateMismatch(RaftlogError):
    """The stored state of a ``log.process`` pipeline does not fit its source or its group's offsets, so
    continuing would give wrong results. ``log.mirror`` stops with this error if Kafka's topic was recreated
    or truncated.

    Remedy: Run the commands that the message names, or pass the value that it gives for ``accept``.
    """


# -- damaged bytes -------------------------------------------------------------------------------------------


class CorruptFrame(RaftlogError, ValueError):
    """A log frame (the stored form of a Raft entry) is incomplete, has an unknown version, or fails its
    checksum.

    Remedy: Brokers repair damaged logs from other replicas. If the error recurs, stop the broker and check
    its disk with ``raftlog verify``.
    """


class CorruptBatch(RaftlogError, ValueError):
    """A record batch is damaged, or its header contradicts its records. If a producer gets this error,
    nothing was appended. If a consumer gets it, the message names the offsets that cannot be read.

    Remedy: In a producer, send the records again. In a consumer, seek past them;
    ``raftlog consume TOPIC --skip-unreadable`` reads all the other records.
    """


# -- cluster and connection ----------------------------------------------------------------------------------


class NotRunning(RaftlogError):
    """No cluster with this name is running or responding."""

    hint = "start one with raftlog.start() or `raftlog start --cluster NAME`"


class NoRay(NotRunning):
    """There is no Ray cluster to connect to."""

    hint = "start one with `ray start --head`, or set RAY_ADDRESS to the address of a running one"


class AlreadyRunning(RaftlogError):
    """A cluster with this name is already running, but is not new or lacks the requested data directory or
    archive. Nothing was changed.
    """

    hint = "shut it down first, or give the new cluster another name"


class ClusterInUse(RaftlogError):
    """``shutdown`` was rejected because clients are producing or consuming. Details: clients."""

    hint = "close them, or pass force=True"


class IncompatibleVersion(RaftlogError):
    """A client and a broker, or two brokers, have no protocol version in common."""

    hint = "install the same raftlog release on both sides"


class NeedsUpgrade(RaftlogError):
    """The cluster's feature level is too low for this request. Details: level, needed."""

    hint = "when every broker runs the new release, run `raftlog upgrade --cluster NAME`"


class AuthenticationFailed(RaftlogError):
    """Authentication failed: the user's password or token is wrong or has expired, or the peer does not know
    the cluster's secret.

    Remedy: Check the user name and the password or token. The broker's log says what was wrong, and
    ``raftlog users passwd NAME`` sets a new password.
    """


class UntrustedCertificate(AuthenticationFailed):
    """A broker's certificate was rejected: it has expired, was issued for another host, or was signed by a
    certificate authority that this client does not trust.

    Remedy: Write the cluster's CA certificate to a file with ``raftlog ca``, and pass the file as ``ca_file``
    or RAFTLOG_CA_FILE. Renew an expired certificate, and connect by a host name that the certificate lists.
    """


class TlsRequired(RaftlogError):
    """The broker accepts only TLS connections.

    Remedy: Connect with ``ca_file`` or RAFTLOG_CA_FILE. In Kafka clients, set ``security.protocol=SSL`` or
    ``SASL_SSL``.
    """


class PermissionDenied(RaftlogError, PermissionError):
    """The user is not permitted to perform this operation. Details: principal, operation, resource, name."""

    hint = "`raftlog acls list --cluster NAME` shows the permissions"


class UnknownUser(RaftlogError):
    """There is no user with this name.

    Remedy: ``raftlog users list`` shows the users, and ``raftlog users add NAME`` adds one.
    """


class UserExists(RaftlogError):
    """A user with this name already exists."""

    hint = "log.set_password(name, password) changes the user's password"


class StaleIncarnation(RaftlogError):
    """A newer process of the same broker has taken over, so this process must stop. Details: broker_id,
    incarnation, newest.
    """

    fatal = True
    hint = "no action is needed: a newer process has taken over"


class ProtocolError(RaftlogError):
    """The peer violated the protocol, and the connection was closed.

    Remedy: Check that the address is a broker's native port, and not its Kafka port or another program's
    port. If the address is correct, this is a bug: please report the message.
    """


class ConnectionLost(RaftlogError, ConnectionError):
    """The connection broke, or could not be opened.

    Remedy: Clients retry automatically until their timeout. If the error persists, ``raftlog status`` shows
    which brokers are running. Check that their ports are reachable from this machine.
    """

    retriable = True


class RequestTimeout(RaftlogError, TimeoutError):
    """No response arrived in time. The request may or may not have been executed.

    Remedy: ``raftlog status`` shows what is wrong. Retry the call. If running it twice would do harm, first
    check whether it has taken effect.
    """

    retriable = True
    indeterminate = True


class IncompleteRead(RequestTimeout):
    """A read to the end cannot return all records that were committed when it began. Its timeout has expired
    while it was waiting, or such records are held back by a hanging transaction, or for ten seconds by a
    transaction of the same process. No record was skipped.

    Remedy: The message says what the read was waiting for. Read again, or pass a longer timeout. If the
    transaction is your own, read before it begins or after it has ended.
    """

    retriable = False
    indeterminate = False


class NotLeader(RaftlogError):
    """This replica is not the partition's leader. Nothing was changed. Details: leader (broker id or None),
    term.

    Remedy: Clients retry automatically until their timeout. If the error persists, ``raftlog status`` shows
    which partitions have no leader, and why.
    """

    retriable = True


class LeadershipLost(RaftlogError):
    """The leader stepped down before the write was committed. The write may or may not be committed later.

    Remedy: Producers retry automatically, without writing duplicates. Before you repeat any other call, check
    whether it has taken effect.
    """

    retriable = True
    indeterminate = True


class UnknownReplica(RaftlogError):
    """The broker does not host this partition yet, or no longer hosts it.

    Remedy: Clients retry automatically until their timeout. If the error persists, ``raftlog status`` shows
    where the replicas are.
    """

    retriable = True


class Busy(RaftlogError):
    """The broker cannot accept the request now, for example because too many requests are in flight. Nothing
    was changed.

    Remedy: Clients retry automatically until their timeout. If the error persists, reduce the load or add
    brokers.
    """

    retriable = True


class StaleController(RaftlogError):
    """A newer controller has taken over."""

    fatal = True
    hint = "no action is needed: a newer controller has taken over"


# -- storage -------------------------------------------------------------------------------------------------


class StorageFull(RaftlogError, OSError):
    """The broker's disk is full. Writes are rejected until there is room. Reads continue, but consumer groups
    can neither start nor commit.

    Remedy: Enlarge the disk, add nodes, delete topics, or lower their retention with
    ``raftlog topics alter``. These commands work even when the disk is full.
    """

    retriable = True


class StorageFailed(RaftlogError, OSError):
    """A read, write or sync failed. After a failed sync, the file is fully checked before it is used again.

    Remedy: Look for the cause in the broker's log and the kernel's log, and repair or replace the disk. Other
    replicas take over in the meantime.
    """


class ArchiveUnavailable(RaftlogError, ConnectionError):
    """The archive's object store is not responding, or is temporarily unavailable. The message names the
    object.

    Remedy: Try again later. ``raftlog archive check URL`` tests access to the store from this node.
    """

    retriable = True


class ArchiveRefused(RaftlogError, PermissionError):
    """The archive's object store rejected the request permanently, because a permission is missing or the
    bucket does not exist. The message names the object.
    """

    hint = "`raftlog archive check URL` says what is missing"


class NoRestorePoint(RaftlogError):
    """A call with ``require_point=True`` was stopped, because the restore point for undoing it could not be
    taken.

    Remedy: ``raftlog health`` says what is wrong with the archive or the partitions. Repair that, or repeat
    the call without ``require_point`` if you do not need to undo it.
    """


class ArchiveInUse(ArchiveRefused):
    """Another cluster has been restored from this archive and owns it. Nothing was started or changed.

    Remedy: Use the cluster that owns the archive, or choose another archive. If that cluster is permanently
    gone, ``take_over=True`` (``--take-over``) restores from what it has saved.
    """

    hint = "use the cluster that owns the archive, or choose another archive"


class ArchiveTaken(ArchiveInUse):
    """Another cluster has taken over this cluster's archive. This cluster can still be read, but no longer
    accepts writes.
    """

    hint = "take_over=True (--take-over) continues with the data on these disks anyway"


class DataDirError(RaftlogError):
    """The data directory cannot be used. The message names the file, and says what to do.

    Remedy: Follow the advice in the message. ``raftlog verify DIRECTORY`` checks a directory without changing
    it.
    """

    fatal = True


class DataDirLocked(DataDirError):
    """Another running broker is using the directory.

    Remedy: If another program has just started the same cluster, run your program again to join it.
    Otherwise, stop the cluster to which the named process belongs, or choose another directory.
    """


class ForeignDataDir(DataDirError):
    """The directory belongs to another cluster or broker.

    Remedy: Pass this cluster's own directory as ``data_dir``, or move the foreign directory away once
    no cluster uses it.
    """


class DataNotFound(DataDirError):
    """A cluster's data is no longer in its previous location, or an archive has no data to read. Nothing was
    started. Details: path.
    """

    hint = "pass the data's current directory as data_dir=…, or start an empty cluster with new=True"


class DataNotNew(DataDirError):
    """An empty cluster was requested, but the directory has data. Nothing was started."""

    hint = "pass another directory as data_dir=…, or move this data away"


class DamagedData(DataDirError):
    """Data that is known to have been synced is damaged. The damage cannot be a torn final write, so the data
    is never truncated.

    Remedy: Brokers repair such data from other replicas, and ``raftlog status`` shows the repair. Stop the
    broker and check its disk with ``raftlog verify``. If no intact copy exists, restore from a backup or the
    archive.
    """


class RecoveryRefused(DataDirError):
    """``raftlog recover`` is not necessary, or is not safe with these directories.

    Remedy: Nothing was changed. Follow the advice in the message. If a majority of the brokers still have
    their data, ``raftlog start`` is enough.
    """

    hint = "nothing was changed"


# -- producing -----------------------------------------------------------------------------------------------


class DeliveryTimeout(RaftlogError, TimeoutError):
    """A record was not acknowledged within ``delivery_timeout_ms``. If ``indeterminate`` is True, the record
    may have been written.
    """

    abortable = True
    hint = (
        "in a transaction, abort it and redo its work; outside a transaction, resending may write a duplicate"
    )


class DeliveryFailed(RaftlogError):
    """Some records were not delivered, and the program never checked their results. Details: failures (one
    string for each failure).

    Remedy: ``failures`` says why each delivery failed. To find out earlier, call ``result()`` on the object
    that ``send`` returns.
    """


class BufferFull(RaftlogError, TimeoutError):
    """The producer's buffer had no room within ``max_block_ms``, and the record was not buffered.

    Remedy: Resend the record and slow down, or raise ``buffer_bytes`` or ``max_block_ms``. If no records are
    being acknowledged at all, ``raftlog status`` shows why.
    """

    retriable = True


class OutOfOrderSequence(RaftlogError):
    """A batch's sequence number does not follow the producer's previous batch in this partition, because a
    batch in between is missing. Nothing was appended.
    """

    abortable = True
    hint = "in a transaction, abort it and redo its work; outside a transaction, send the record again"


class DuplicateSequence(RaftlogError):
    """The batch has already been written, but it is too old for the partition to remember its offset."""

    abortable = True
    hint = "no action is needed: the batch is in the log"


class ProducerFenced(RaftlogError):
    """A newer producer with the same transactional id has taken over. In ``log.once``, that attempt may never
    commit, so run the block again or let the task fail.
    """

    fatal = True
    hint = "leave the work to the newer producer, or give each producer its own transactional_id"


class UnknownProducer(RaftlogError):
    """The partition has forgotten this producer, because the producer has not written to it for
    ``producer_expiry_ms``.
    """

    abortable = True
    hint = (
        "in a transaction, abort it and redo its work; outside a transaction, resending may write a duplicate"
    )


# -- consuming -----------------------------------------------------------------------------------------------


class OffsetOutOfRange(RaftlogError):
    """The offset is before the partition's start or after its end, or compaction has removed tombstones that
    the reader had not reached. Details: start, end (the partition's offsets, unless tombstones were removed).

    Remedy: Seek to an offset between ``start`` and ``end``, or pass ``auto_offset_reset="earliest"`` to
    continue without the missing records. If retention removed records before they were read, increase the
    retention.
    """


class LogTruncated(RaftlogError):
    """The records that the consumer read last are no longer in the log, because a topic with
    ``flush="interval"`` lost them in a power failure. Details: offset (the log matches what the consumer read
    up to this offset).
    """

    hint = "continue with consumer.seek(topic_partition, error.offset), or pass auto_offset_reset='earliest'"


class ConcurrentUse(RaftlogError, RuntimeError):
    """Two threads or tasks used a consumer at the same time.

    Remedy: Give each thread or task its own consumer.
    """


# -- transactions --------------------------------------------------------------------------------------------


class ConcurrentTransactions(RaftlogError):
    """The previous transaction with the same transactional id has not completed yet. Nothing was changed.

    Remedy: Clients retry automatically until their timeout. If the error persists,
    ``raftlog transactions list`` shows the transaction.
    """

    retriable = True


class InvalidTransaction(RaftlogError):
    """The transaction's state does not allow this call. Either it has not begun, or it has already ended,
    possibly with the opposite outcome to the one requested. Nothing was changed.
    """

    abortable = True
    hint = "abort the transaction and begin a new one"


class TransactionAborted(RaftlogError):
    """The transaction was aborted, or can only be aborted. Consumers with "read_committed" isolation never
    see its records.
    """

    abortable = True
    hint = (
        "abort the transaction in this producer too, and redo its work in a new one; a loop that reads with "
        "a consumer must first call consumer.seek_to_committed()"
    )


class TransactionTimedOut(TransactionAborted, TimeoutError):
    """The transaction was aborted because it was open for longer than its timeout."""

    hint = (
        "redo its work in a new transaction, after consumer.seek_to_committed() if it reads with a consumer; "
        "raise transaction_timeout_ms to allow more time"
    )


class CommitInDoubt(RaftlogError, TimeoutError):
    """The coordinator did not respond to the commit. The transaction either has been committed or will be
    aborted.
    """

    retriable = True
    indeterminate = True
    hint = "call txn.commit() again: it either commits or reports that the transaction was aborted"


class AlreadyCommitted(RaftlogError):
    """A transaction has committed, although its commit was interrupted or raised CommitInDoubt. Its ``abort``
    raises this error, and otherwise the next ``begin`` does so once. The call has changed nothing, and the
    producer stays usable.
    """

    hint = "do not repeat the transaction's work"


class UnknownTransactionalId(RaftlogError):
    """The transactional id does not exist: it was never used, or has expired."""

    fatal = True
    hint = (
        "`raftlog transactions list --all --cluster NAME` shows the existing ids; a new producer recreates "
        "the id"
    )


class TooManyOnceIds(RaftlogError):
    """The cluster remembers as many ids of ``log.once`` as it may, so it rejects a new one. Nothing was
    written. Repeats of known ids, and other transactions, are not affected.
    """

    hint = (
        "try again when older ids have expired, send more records in each block, or restart the brokers with "
        "a higher once_ids_max. A shorter once_id_expiry_ms also raises the rate of blocks, but a retry that "
        "comes later than that writes its records again"
    )


class StaleCoordinator(RaftlogError):
    """A newer transaction coordinator has taken over. Details: epoch (the newer coordinator's Raft term)."""

    fatal = True
    hint = "no action is needed: a newer coordinator has taken over"


# -- groups --------------------------------------------------------------------------------------------------


class StaleMember(RaftlogError):
    """The member is not in the group, has a stale epoch, or has lost the partition to another member. Nothing
    was changed. Details: member_epoch (the member's current epoch, or -1 if it is not in the group).
    """

    abortable = True
    hint = (
        "abort any open transaction, discard all uncommitted work, and call consumer.seek_to_committed(); "
        "the consumer rejoins automatically"
    )


class UnknownGroup(RaftlogError):
    """There is no consumer group with this name.

    Remedy: ``raftlog groups list`` shows the groups. A group is created when a consumer joins it or commits
    offsets for it.
    """


class GroupNotEmpty(RaftlogError):
    """The call requires a group without members, but this group has members. Details: members."""

    hint = "close its consumers first"


class UnstableOffsets(RaftlogError):
    """An open transaction has pending offsets for these partitions. The group's committed offsets are unknown
    until the transaction ends.

    Remedy: Wait until the transaction ends or times out. ``raftlog transactions list`` shows it, and
    ``raftlog transactions abort`` ends it immediately.
    """

    retriable = True


class StaleOffsets(RaftlogError):
    """The group's committed offsets have changed since these records were read, because another process
    committed or the group was reset. Nothing was written.
    """

    abortable = True
    hint = "read again from the group's current offsets, and redo the work"


# -- queues --------------------------------------------------------------------------------------------------


class UnknownQueue(RaftlogError):
    """The topic has no queue for this group. Details: group."""

    hint = "log.queue(topic, group=…) creates it when it is first used"


class UnknownTask(RaftlogError, LookupError):
    """There is no task with this id, or its record has been removed.

    Remedy: Pass an id that ``put`` returned for this queue. If the record has been removed, put the task
    again.
    """


class TaskLost(RaftlogError):
    """This worker no longer owns the task, because the task was delivered to another worker, finished or
    cancelled. Details: offsets (if several tasks are affected).
    """

    abortable = True
    hint = "discard the work done for this task; its new owner, if any, redoes it"


class TaskFailed(RaftlogError):
    """The task has failed permanently, and is in the dead-letter topic. Details: reason."""

    hint = "`raftlog dead-letters list TOPIC --cluster NAME` shows the dead letters, which you can retry"


class TaskCancelled(RaftlogError):
    """The task was cancelled before it finished.

    Remedy: If the task is still needed, put it again, or run ``raftlog tasks retry``.
    """


# -- deployments ---------------------------------------------------------------------------------------------


class UnknownDeployment(RaftlogError, LookupError):
    """There is no deployment with this name."""

    hint = "`raftlog deployments list --cluster NAME` shows the existing deployments"


class DeployInProgress(RaftlogError):
    """Another version of this deployment is being deployed, or the deployment is being deleted."""

    hint = "wait until that has ended; replace=True (--replace) abandons a deploy that is in progress"


class DeployFailed(RaftlogError):
    """A new version of a deployment did not start, or failed before it had processed a record.

    Remedy: Correct the cause that the message names, and deploy again. ``raftlog deployments logs`` shows the
    program's output.
    """


class DeploymentsUnavailable(RaftlogError):
    """The deployment supervisor cannot reach the brokers or Ray's dashboard. Running programs continue.

    Remedy: Correct the cause that the message names. Deployments need the extra ``deployments`` on every
    node, and a Ray head that runs its dashboard.
    """

    retriable = True


class StaleDeclaration(RaftlogError):
    """A deployment has changed since the supervisor read it, so the supervisor's own change was rejected."""

    hint = "no action is needed: the supervisor reads the deployment again"


class PackageUnreadable(RaftlogError):
    """The stored code of a deployment is missing, or has been altered."""

    hint = "deploy the program again"


# -- handles -------------------------------------------------------------------------------------------------


class Closed(RaftlogError, RuntimeError):
    """The producer, consumer or Log was closed."""

    fatal = True
    hint = "open a new one"


class UseAfterFork(RaftlogError, RuntimeError):
    """The producer, consumer or Log was created in the parent process, and cannot be used after a fork."""

    fatal = True
    hint = "create a new one in the child process"


class NotPicklable(RaftlogError, TypeError):
    """A producer or consumer was pickled, but it cannot be passed to another process.

    Remedy: Pass the Log instead, and create the producer or consumer in the other process.
    """


class TiedToProcess(RaftlogError):
    """A producer or consumer was passed to a Ray task or actor. Unlike NotPicklable, this error is not a
    TypeError, because Ray would hide a TypeError behind a long report of its own.

    Remedy: Pass the Log, and create the producer or consumer in the task or actor.
    """
