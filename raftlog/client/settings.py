"""Typed descriptions of producer, consumer, process and queue settings, for editors, type checkers and
``help()``.

This module is cheap to import. The values are validated by the models in :mod:`raftlog.config`.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterable, Sequence
from types import EllipsisType
from typing import Any, Generic, Literal, TypedDict, TypeVar

from raftlog.model.stateful import EventTime, State
from raftlog.record.types import TopicPartition
from raftlog.record.value_types import Deserializes, ValueT
from raftlog.util.units import Size, Span

F = TypeVar("F", bound=Callable[..., Any])


def documents_settings(settings: type[Any]) -> Callable[[F], F]:
    """Return a decorator that adds these settings to a method's docstring and signature.

    IPython and Jupyter use the signature for autocompletion.
    """
    text = inspect.getdoc(settings) or ""
    named = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=ast.literal_eval(default))
        for name, default in re.findall(r"^- (\w+) = ([^:\n]+)", text, re.MULTILINE)
    ]

    def explained(method: F) -> F:
        method.__doc__ = f"{inspect.getdoc(method)}\n\n{text}"
        written = inspect.signature(method)
        *others, by_any_name = written.parameters.values()
        method.__dict__["__signature__"] = written.replace(parameters=[*others, *named, by_any_name])
        return method

    return explained


# -- written by tests/client/test_typed_settings.py, from the models in raftlog/config --


class ProducerSettings(TypedDict, total=False):
    """Settings, as in :class:`raftlog.config.ProducerConfig`:

    - semantics = None: The delivery semantics, which imply other settings. A setting that contradicts them is
      rejected.
    - acks = ...: With "all", a majority of the replicas acknowledges each record, and the producer is
      idempotent. With 0, records are sent once and not acknowledged. If nothing else determines the value, it
      is 'all'.
    - linger_ms = None: How long a batch that is not full waits for more records. Unless this is set, the
      first record after a pause is sent at once, and later ones in rounds that are 20 ms apart. A batch never
      waits if a caller is waiting for its result or for room in the buffer, or has taken a ref.
    - batch_bytes = ...: A batch is sent when it reaches this size before compression. A larger record gets
      its own batch. Unless this is set, ``send_batch`` builds batches of up to 1 MiB. If nothing else
      determines the value, it is 262144.
    - buffer_bytes = 67108864: The maximum total size of unacknowledged records, across all partitions.
      ``send`` blocks when the limit is reached.
    - compression = 'lz4': How batches are compressed: lz4, zstd or none. A batch that does not shrink is
      stored uncompressed. A large record that is alone in its batch is compressed only if samples of it
      shrink, which saves time with images.
    - delivery_timeout_ms = 120000: A record is either acknowledged or fails within this time after ``send``.
      A producer's first batch for a partition is retried for at most an hour, including any time in which its
      machine is suspended.
    - request_timeout_ms = 10000: How long to wait for the response to a single produce attempt.
    - max_block_ms = 60000: How long ``send`` may wait for room in the buffer or for a topic's metadata. After
      that it raises BufferFull, or the error that kept it from getting the metadata. A commit waits equally
      long for the calls of its transaction that are still running.
    - max_in_flight = 5: The maximum number of batches in flight per partition. Order is preserved at any
      value. The limit is 5 because a partition remembers only the last five batches of each producer.
    - key_serializer = None: Converts keys to bytes. Pass a function or a serde from ``raftlog.serde``. By
      default, keys are bytes, strings or integers.
    - value_serializer = None: Converts values to bytes. Pass a function or a serde from ``raftlog.serde``. By
      default, strings are written as UTF-8, and dicts, lists and objects with fields as JSON.
    - transactional_id = None: Identifies a transactional producer across restarts. A new producer with the
      same id fences the old one.
    - transaction_timeout_ms = 60000: The coordinator aborts a transaction that stays open for longer than
      this. The producer then gets TransactionTimedOut, and can begin the next transaction.
    - partitioner = 'murmur2_random': How a key chooses its partition. All producers of a topic must use the
      same rule. "murmur2_random" is the rule of Kafka's Java client and kafka-python. "consistent_random" is
      the default of librdkafka and confluent-kafka, which hash keys with CRC-32.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    acks: Literal["all", 0] | EllipsisType
    linger_ms: Span | None
    batch_bytes: Size | EllipsisType
    buffer_bytes: Size
    compression: Literal["none", "lz4", "zstd"]
    delivery_timeout_ms: Span
    request_timeout_ms: Span
    max_block_ms: Span
    max_in_flight: int
    key_serializer: Any
    value_serializer: Any
    transactional_id: str | None
    transaction_timeout_ms: Span
    partitioner: Literal["murmur2_random", "consistent_random"]


class ConsumerSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, as in :class:`raftlog.config.ConsumerConfig`:

    - semantics = None: The delivery semantics, which imply other settings. A setting that contradicts them is
      rejected. With "at-most-once", ``poll`` commits the offsets of its records before it returns them, so a
      crash can skip records.
    - group = None: The consumer group, whose members share the topics' partitions.
    - assign = None: Read only these partitions. A consumer with neither ``group`` nor ``assign`` reads all
      partitions.
    - isolation = 'read_committed': The isolation level. With "read_uncommitted", the consumer also reads the
      records of open and aborted transactions.
    - auto_offset_reset = ...: Where to start in a partition that has no committed offset. If you omit it, the
      consumer starts at the first record. "none" raises OffsetOutOfRange. A group that starts at the latest
      record commits that offset, and reads partitions that are added later from their beginning. Passing
      "earliest" or "latest" also lets the consumer skip: if its next records were deleted, or its position is
      beyond the end, it continues there, and it reads on if compaction has removed unread tombstones. Without
      the setting, it raises OffsetOutOfRange or LogTruncated in those cases.
    - auto_commit = ...: Commit offsets automatically after processing, which gives at-least-once semantics.
      Records count as processed when the program polls for the next ones or closes the consumer, unless an
      exception, a signal handler or another thread or task has interrupted it. Offsets are committed every
      few seconds, and before a partition is revoked. Without this setting, only ``commit()`` and
      ``send_offsets`` commit them. ``send_offsets`` rejects a consumer that has this setting. If nothing else
      determines the value, it is False.
    - session_timeout_ms = 30000: A member that sends no heartbeats for this long is removed from the group.
      Heartbeats are sent in the background. When a process exits, its connection breaks and the member is
      removed after a second, so this setting matters only if a process hangs or the network fails.
    - rebalance_timeout_ms = 300000: How long a consumer may take to release a partition that is moving to
      another member. The consumer releases it in its next ``poll``, ``commit`` without offsets, or ``close``.
      After this timeout, the partition is taken away from it.
    - assignor = 'uniform': How the group's partitions are assigned. "uniform" balances them evenly first, and
      then minimises moves. "sticky" minimises moves. "range" gives partition N of all topics to the same
      member, if they have equally many partitions. The group uses the setting of the member that joined last.
    - on_assigned = None: Called with the list of newly assigned partitions before the consumer reads them, so
      that it can seek in them. Like ``on_revoked`` and ``on_lost``, it runs inside ``poll`` and similar
      methods, on the caller's thread, and its exceptions propagate from those methods.
    - on_revoked = None: Called with the partitions that are about to move to another member, so that the
      consumer can commit their offsets first. Do not call ``commit()`` here while a transaction is open,
      because the records would be lost if it aborts. Call ``txn.send_offsets`` instead.
    - on_lost = None: Called with the partitions that the consumer has lost, which other members may already
      be reading. Defaults to ``on_revoked``.
    - value_deserializer = None: Converts values from bytes. Pass a function or a serde from
      ``raftlog.serde``. By default, values are returned as bytes. Keys are always returned as bytes.
    - max_poll_records = 500: The maximum number of records that ``poll`` returns, unless its argument
      overrides this.
    - fetch_bytes_max = 8388608: The maximum size of one fetch from a broker. A single batch may exceed it.
    - partition_fetch_bytes = 1048576: The maximum number of bytes that a fetch returns for one partition.
    - prefetch_bytes = 33554432: About how many bytes the consumer fetches ahead of ``poll``. They are divided
      among the partitions that have waiting records. Beyond this limit, the consumer can hold one batch, or
      16 KiB, for each partition. The fetched batches count with their compressed size. One poll also stops
      decompressing batches once its records have this size, so it may return fewer than ``max_poll_records``.
    - fetch_wait_ms = 500: How long a broker waits for new records before it sends an empty fetch response.
    - request_timeout_ms = 10000: How long to wait for a response, in addition to ``fetch_wait_ms``.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    group: str | None
    assign: Iterable[tuple[str, int]] | None
    isolation: Literal["read_committed", "read_uncommitted"]
    auto_offset_reset: Literal["earliest", "latest", "none"] | EllipsisType
    auto_commit: bool | EllipsisType
    session_timeout_ms: Span
    rebalance_timeout_ms: Span
    assignor: Literal["uniform", "sticky", "range"]
    on_assigned: Callable[[list[TopicPartition]], Any] | None
    on_revoked: Callable[[list[TopicPartition]], Any] | None
    on_lost: Callable[[list[TopicPartition]], Any] | None
    value_deserializer: Deserializes[ValueT] | Callable[[bytes], ValueT] | None
    max_poll_records: int
    fetch_bytes_max: Size
    partition_fetch_bytes: Size
    prefetch_bytes: Size
    fetch_wait_ms: Span
    request_timeout_ms: Span


class ProcessSettings(TypedDict, total=False):
    """Settings, as in :class:`raftlog.config.ProcessConfig`:

    - semantics = 'exactly-once': The delivery semantics.
    - dead_letter_on = (): The exception classes for which a record becomes a dead letter at once, without
      retries. See ``raftlog.errors`` for InvalidRecord, TimeLimitExceeded and WorkerDied.
    - retries = None: If set, a record becomes a dead letter after this many retries, even during an outage.
      By default, a call is repeated until it succeeds. ``on_error="raise"`` implies three retries, and "at-
      most-once" none.
    - retry_delay = None: The delay in seconds before a failed record is retried. It doubles with each retry,
      but does not grow beyond an hour. By default, the delay is random, and its bound doubles from 0.1
      seconds to one minute. With one thread and the default order, no other record is processed during the
      delay.
    - rate_limit = None: The maximum number of records per second for which the function is called, across all
      workers. With ``order="partition"``, each worker gets the share of the partitions that it owns.
    - time_limit = None: The number of seconds after which a call counts as failed. An ``async`` function is
      then cancelled. A regular function keeps its thread until it returns, and its result is ignored.
    - on_error = 'dead-letters': What to do with a record that has used up its ``retries``. With "dead-
      letters", the record goes to the dead-letter topic. With "raise", the worker stops at that record, and
      ``wait()`` raises ProcessingFailed. "column" is like "dead-letters", but a batch function also gets the
      records that do not fit its ``schema``, with the columns ``_error`` and ``_value``.
    - order = 'partition': How the work is divided. With "partition", the workers divide the partitions, and
      each partition's records are processed in order. With "none", they divide the records, so there can be
      any number of workers. "key" is like "none", but records with the same key are processed one at a time,
      in order.
    - dead_letters = None: The dead-letter topic, for the records that ``dead_letter_on`` or ``retries``
      skips. Defaults to the source's name with ".dead" appended. The topic is created if it does not exist.
      The headers ``dead.topic``, ``dead.partition``, ``dead.offset``, ``dead.group``, ``dead.attempts``,
      ``dead.error`` and ``dead.kind`` give the origin and the reason. The worker raises the topic's
      ``max_message_bytes`` if necessary. If a record is still too large, it omits the key and the value, and
      adds ``dead.left_out``. Stored and logged errors lose the credentials, queries and token-like paths of
      URLs, but no other secrets.
    - batch_records = ...: If you set this, each transaction has at most this many input records. If you omit
      it, a worker takes batches of up to 500 records, and an exactly-once worker with a backlog commits
      several of them together, which is faster. A batch then has ``2 * batch_size * threads`` records if that
      is more, and 20,000 for joins and for named aggregates. During a commit, a worker may already call the
      function for one further batch, or with ``batch_format`` for as many records as it is committing.
    - batch_size = None: If set, the function receives lists of up to this many records, and returns one
      result for each. A result that is an exception counts as raised for its record.
    - threads = 1: The number of simultaneous calls in each worker, also for ``async`` functions.
    - fn_constructor_args = (): The positional arguments from which each worker constructs ``fn``, if that is
      a class.
    - fn_constructor_kwargs = {}: The keyword arguments from which each worker constructs ``fn``, if that is a
      class.
    - failures_max = ...: A worker stops after this many dead letters in a row. None means no limit. The
      default is 1,000 for those of ``dead_letter_on``. For those of ``retries``, it is 10 with a class,
      ``batch_size``, ``threads``, ``state``, ``event_time`` or ``workers=(min, max)``, and otherwise 100.
    - value_deserializer = None: Converts each record's value from bytes before the function receives it: a
      function, or a serde from ``raftlog.serde``.
    - value_serializer = None: Converts the values that the function returns to bytes. A list is then one
      value, so a function that has several outputs for a record yields them.
    - inherit_metadata = False: Whether outputs get the headers of their input record. They always get its
      timestamp by default.
    - state = None: Gives each key a value and a timer, which the function receives as its second argument.
      See ``raftlog.State``.
    - event_time = None: Makes timers and windows follow the timestamps of the records. See
      ``raftlog.EventTime``.
    - batch_bytes = ...: A batch stops waiting for more records once its values total this many bytes. With
      ``batch_size``, the default is 64 MiB. If nothing else determines the value, it is 1048576.
    - batch_ms = 5: How long a batch that is not full waits for more records. A window without early results,
      and a ``regroup`` without ``fn`` before it, wait for 250 ms unless you set a lower value. A join, and a
      window with ``early="batch"``, wait for 50 ms.
    - transaction_timeout_ms = 15000: The transaction timeout. A transaction is open only while its results
      are being written. If a worker dies during that time, readers of the topic wait for this long, unless a
      worker with the same ``transactional_id`` replaces it.
    - transactional_id = None: Identifies this worker, so that it can resume immediately after a restart. Only
      one worker may use an id at a time. By default, a new id is generated at each start.
    - consumer = {}: Additional settings for the consumer.
    - producer = {}: Additional settings for the producer.
    - actor_options = {}: Options of the workers' Ray actors, such as ``num_gpus``. With ``workers=1`` there
      is no actor.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"]
    dead_letter_on: type[BaseException] | Sequence[type[BaseException]]
    retries: int | None
    retry_delay: Span | None
    rate_limit: float | str | None
    time_limit: Span | None
    on_error: Literal["dead-letters", "raise", "column"]
    order: Literal["partition", "none", "key"]
    dead_letters: str | None
    batch_records: int | EllipsisType
    batch_size: int | None
    threads: int
    fn_constructor_args: Sequence[Any]
    fn_constructor_kwargs: dict[str, Any]
    failures_max: int | EllipsisType | None
    value_deserializer: Deserializes[Any] | Callable[[bytes], Any] | None
    value_serializer: Any
    inherit_metadata: bool
    state: State | None
    event_time: EventTime | None
    batch_bytes: Size | EllipsisType
    batch_ms: Span
    transaction_timeout_ms: Span
    transactional_id: str | None
    consumer: dict[str, Any]
    producer: dict[str, Any]
    actor_options: dict[str, Any]
    on_step: Callable[[str], None] | None


class QueueSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, as in :class:`raftlog.config.QueueConfig`:

    - group = ...: The worker group. Each task is delivered to one worker in each group. If you name no group,
      and "workers" has had neither a worker nor a call of ``create()``, then ``result``, ``inspect``,
      ``size`` and ``cancel`` raise ConfigError once the topic has the queue of another group. If nothing else
      determines the value, it is 'workers'.
    - serde = None: Converts tasks and results to and from bytes. Pass a serde from ``raftlog.serde``, or an
      object with ``serialize`` and ``deserialize``. By default, tasks and results are written as by a
      producer, and read as bytes.
    - retries = ...: If set, a task becomes a dead letter after this many retries, even during an outage. By
      default, a task is retried until it succeeds. Pass None to clear a value that the queue has stored.
    - retry_delay = ...: The delay in seconds before a failed task is retried. It doubles with each retry, but
      does not grow beyond an hour. By default, the delay is random, and its bound doubles from one second to
      one minute.
    - dead_letter_on = (): The exception classes for which a task becomes a dead letter at once, without
      retries. See ``raftlog.errors`` for InvalidRecord, TimeLimitExceeded and WorkerDied.
    - failures_max = ...: A worker stops after this many dead letters in a row. The default is 1,000 for those
      of ``dead_letter_on``, and 100 for those of ``retries``. ``task.fail()`` never counts. None means no
      limit.
    - time_limit = ...: The number of seconds after which a task counts as failed and is delivered to another
      worker. By default, a worker keeps its tasks for as long as it is alive.
    - dead_letters = ...: The dead-letter topic, for tasks that fail permanently. Defaults to the queue's name
      with ".dead" appended. The topic is created if it does not exist. To change this setting, a user needs
      the permission to write to the new topic, and to create it if it does not exist.
    - order = ...: The order in which tasks are delivered. With "key", tasks with the same key run one at a
      time, in the order in which they were enqueued. With "priority", tasks with a higher priority go first.
      A new leader reads all waiting tasks for their priorities before it delivers any. If nothing else
      determines the value, it is 'none'.
    - rate_limit = ...: The maximum number of tasks that start per second, across all workers, or a rate such
      as "10/m". Unused capacity is not saved up, but each broker may start the tasks of the next 50 ms at
      once. The leader of partition 0 enforces the limit, so the queue pauses while that partition has none.
    - key_rate_limit = ...: The maximum number of tasks that start per second for each key. A throttled key
      does not delay other keys. The tasks of a key also start in order. After a change of leader, one task of
      each key may start at once.
    - results = ...: Whether the results of tasks are kept. With "none" they are discarded, and no results
      topic is created. If nothing else determines the value, it is 'keep'.
    - result_serde = None: Converts results to and from bytes, if they have another type than the tasks.
      Defaults to ``serde``.
    - private_ids = False: Whether the ids of the tasks that this process puts are secret even from other
      users of the cluster. Such an id ends in a random token, whereas any user who may describe the topic can
      compute the checksum in an ordinary id. Workers write the results of such tasks in transactions, so they
      arrive a little later. Except for ``result``, a lookup needs the permission to read the queue's topic.
    """

    group: str | EllipsisType
    serde: Deserializes[ValueT] | None
    retries: int | EllipsisType | None
    retry_delay: Span | EllipsisType | None
    dead_letter_on: type[BaseException] | Sequence[type[BaseException]]
    failures_max: int | EllipsisType | None
    time_limit: Span | EllipsisType | None
    dead_letters: str | EllipsisType | None
    order: Literal["none", "key", "priority"] | EllipsisType
    rate_limit: float | str | EllipsisType | None
    key_rate_limit: float | str | EllipsisType | None
    results: Literal["keep", "none"] | EllipsisType
    result_serde: Any
    private_ids: bool
