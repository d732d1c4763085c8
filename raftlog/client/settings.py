"""Typed descriptions of producer, consumer, process and queue settings, for editors, type checkers and
``help()``.

This module is cheap to import. The values are validated by the models in :mod:`raftlog.config`.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Callable, Iterable
from typing import Any, Generic, Literal, TypedDict, TypeVar

from raftlog.record.types import TopicPartition
from raftlog.record.value_types import Deserializes, ValueT
from raftlog.units import Size, Span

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


# -- written by tests/client/test_typed_settings.py, from the models in raftlog/config.py --


class ProducerSettings(TypedDict, total=False):
    """Settings, as in :class:`raftlog.config.ProducerConfig`:

    - semantics = None: The delivery semantics, which imply other settings. A setting that contradicts them is
      refused.
    - acks = 'all': all: a majority of the replicas acknowledges each record, and the producer is idempotent.
      0: records are sent once, and not acknowledged.
    - linger_ms = 5: How long a batch that is not full waits for more records. It does not wait if somebody
      waits for its result, or for room in the buffer.
    - batch_bytes = 262144: A batch is sent when it has reached this size, uncompressed. A larger record gets
      its own batch. ``send_batch`` makes batches of up to 1 MiB, unless this is set.
    - buffer_bytes = 67108864: Limit for the records that are not acknowledged yet, in all partitions
      together. ``send`` blocks above it.
    - compression = 'lz4': How batches are compressed: lz4, zstd or none.
    - delivery_timeout_ms = 120000: A record is acknowledged, or has failed, within this time after ``send``.
    - request_timeout_ms = 10000: How long to wait for the response to one attempt.
    - max_block_ms = 60000: How long ``send`` may wait for room in the buffer, or for a topic's metadata. Then
      it raises BufferFull or the reason.
    - max_in_flight = 5: Batches in flight per partition, whose order is kept at any value. At most 5, because
      a partition remembers the last five of each producer.
    - key_serializer = None: Makes bytes of keys: a function, or one of ``raftlog.serde``. None: keys are
      bytes.
    - value_serializer = None: The same for values.
    - transactional_id = None: Identifies a transactional producer across restarts. A new producer with the
      same id fences the old one.
    - transaction_timeout_ms = 60000: The coordinator aborts a transaction that is open for longer. Its
      producer gets TransactionTimedOut, and can begin the next one.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    acks: Literal["all", 0]
    linger_ms: Span
    batch_bytes: Size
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


class ConsumerSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, as in :class:`raftlog.config.ConsumerConfig`:

    - semantics = None: The delivery semantics, which imply other settings. A setting that contradicts them is
      refused.
    - group = None: The consumer group, whose members share the topics' partitions.
    - assign = None: Read only these partitions. Without ``group`` and ``assign`` a consumer reads all
      partitions.
    - isolation = 'read_committed': read_uncommitted: also records of open and aborted transactions.
    - auto_offset_reset = 'earliest': Where to begin in a partition without a committed offset, or whose
      committed offset no longer exists, as after the topic was deleted and created again. none: raise
      OffsetOutOfRange. A group that begins at the latest record commits that offset, and reads partitions
      that are added later from their beginning.
    - auto_commit = False: Commit what was processed, so that it is processed at least once. Records count as
      processed when the program asks for the next ones, and when it closes the consumer. Positions are
      committed every few seconds, and before a partition is given up. Without this setting only ``commit()``
      does that.
    - enable_auto_commit = False: ``poll`` commits the offsets of its records before it returns them, so they
      are processed at most once. Most programs want ``auto_commit``.
    - session_timeout_ms = 30000: A member that sends no heartbeats for this long is removed from the group.
      Heartbeats are sent in the background. When a process ends its connection breaks, and the member is
      removed after a second; so this setting matters only if a process hangs or the network fails.
    - rebalance_timeout_ms = 300000: A consumer gives up a partition that is to move to another member at its
      next ``poll``, ``commit`` without offsets, or ``close``. If that takes longer than this, the partition
      is taken from it.
    - assignor = 'uniform': How the group's partitions are assigned. uniform: evenly, and then with the fewest
      moves. sticky: with the fewest moves. The setting of the member that joined last counts.
    - on_assigned = None: Called with a list of the partitions that the consumer gets, before it reads them,
      so that it can seek there. Like the next two it is called by ``poll`` and similar methods, on their
      thread, and they raise its exceptions.
    - on_revoked = None: Called with the partitions that move to another member, so that the consumer can
      commit their offsets before.
    - on_lost = None: Called with partitions that the consumer has lost, and other members may read already.
      Default: ``on_revoked``.
    - value_deserializer = None: Reads values: a function, or one of ``raftlog.serde``. None: values are
      bytes. Keys always are.
    - max_poll_records = 500: The most records that ``poll`` returns, unless its argument says otherwise.
    - fetch_bytes_max = 8388608: The most bytes of one fetch from a broker. A single batch may be larger.
    - partition_fetch_bytes = 1048576: The most bytes of one partition in a fetch.
    - prefetch_bytes = 33554432: Fetching pauses while more bytes are fetched and not yet returned by
      ``poll``, in all partitions together.
    - fetch_wait_ms = 500: How long a broker waits for new records before it answers a fetch with none.
    - request_timeout_ms = 10000: How long to wait for a response, in addition to ``fetch_wait_ms``.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"] | None
    group: str | None
    assign: Iterable[tuple[str, int]] | None
    isolation: Literal["read_committed", "read_uncommitted"]
    auto_offset_reset: Literal["earliest", "latest", "none"]
    auto_commit: bool
    enable_auto_commit: bool
    session_timeout_ms: Span
    rebalance_timeout_ms: Span
    assignor: Literal["uniform", "sticky"]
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
    - retries = 3: How often the function is called again for a record for which it has raised an exception.
      With "at-most-once" it is 0 unless it is set, because each call may have effects.
    - on_error = 'dead-letters': What becomes of a record for which the function still raises, or whose
      outputs are refused. dead-letters: it goes to that topic. raise: the worker stops there, and ``wait()``
      raises ProcessingFailed.
    - order = 'partition': partition: the workers share the partitions, and each partition's records are
      processed in their order. none: they share the records, so there may be any number of workers. key: the
      same, and one record of a key is processed at a time, in their order.
    - dead_letters = None: The dead-letter topic, for records for which the function still raises. Default:
      the source's name with ".dead" appended. It is created if it does not exist.
    - batch_records = 500: The most records in a transaction.
    - batch_bytes = 1048576: A batch with so many bytes of values does not wait for more records.
    - batch_ms = 5: How long a batch that is not full waits for more records.
    - transaction_timeout_ms = 15000: A transaction is open only while its results are written. If a worker
      dies meanwhile, readers of the topic wait for this long, unless a worker with the same
      ``transactional_id`` replaces it.
    - transactional_id = None: Identifies this worker, so that it can continue at once when it is started
      again. Only one worker may have it at a time. Default: a new one at each start.
    - consumer = {}: Further settings of the consumer.
    - producer = {}: Further settings of the producer.
    - actor_options = {}: Options of the workers' Ray actors, such as ``num_cpus``, if there are several
      workers.
    - on_step = None: Called after each step of a batch: "polled", "transformed", "sent", "committed". For
      tests that kill the process at that point.
    """

    semantics: Literal["at-most-once", "at-least-once", "exactly-once"]
    retries: int
    on_error: Literal["dead-letters", "raise"]
    order: Literal["partition", "none", "key"]
    dead_letters: str | None
    batch_records: int
    batch_bytes: Size
    batch_ms: Span
    transaction_timeout_ms: Span
    transactional_id: str | None
    consumer: dict[str, Any]
    producer: dict[str, Any]
    actor_options: dict[str, Any]
    on_step: Callable[[str], None] | None


class QueueSettings(TypedDict, Generic[ValueT], total=False):
    """Settings, as in :class:`raftlog.config.QueueConfig`:

    - group = 'workers': Each task goes to one worker of each group.
    - serde = None: Makes bytes of tasks and results, and reads them: one of ``raftlog.serde``, or an object
      with ``serialize`` and ``deserialize``. None: both are bytes.
    - retries = 3: How often a task is tried again. After that it goes to the topic of dead letters.
    - retry_delay = 1.0: Seconds until a task that has failed is tried again; each time twice as long, up to
      an hour.
    - time_limit = None: Seconds after which a task counts as failed and others get it. None: a worker has its
      tasks for as long as it lives.
    - dead_letters = None: The topic for tasks that fail for good. Default: the queue's name with ".dead"
      appended. It is created if it does not exist.
    - order = 'none': key: one task of a key at a time, in the order in which they were put there. priority:
      those that were put with a higher one first. All workers of the group need the same setting.
    - rate_limit = None: So many tasks begin in a second, at all workers together. All of them need the same
      setting.
    - key_rate_limit = None: The same for the tasks of each key. Other keys do not wait for them.
    - results = 'keep': none: nobody asks what tasks have come to, so there is no topic of results.
    """

    group: str
    serde: Deserializes[ValueT] | None
    retries: int
    retry_delay: Span
    time_limit: Span | None
    dead_letters: str | None
    order: Literal["none", "key", "priority"]
    rate_limit: float | None
    key_rate_limit: float | None
    results: Literal["keep", "none"]
