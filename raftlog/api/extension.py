"""The client internals that the packages ``data``, ``schemas``, ``serve`` and ``console`` may use.

These packages are built on top of the client. They import only the public API, ``client.admin``, ``record``,
``model``, ``archive`` and this module, and they never touch private attributes of a ``Log`` or a producer. A
change to ``queues``, ``processing``, ``net``, ``state`` or the rest of ``client`` therefore only has to keep
the names in this module working. These names are not part of the public API.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftlog.api import connect
from raftlog.api.log import Log
from raftlog.client.admin.groups import EmptyGroupCommitter, check_topics
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.admin.methods import ELECTION_WAIT_S
from raftlog.client.admin.partition_hazards import find_hazard
from raftlog.client.admin.queues import describe_queue_now
from raftlog.client.cluster.cluster_client import (
    UNKNOWN_TOPIC_GRACE_S,
    Bootstrap,
    ClusterClient,
    partition_of,
)
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.client.cluster.inbox import wait_within
from raftlog.client.cluster.io_thread import io_thread
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.outages import ENDLESS_DELIVERY, inherits_deadline, is_outage, no_deadline
from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.cluster.retry import Backoff, retry
from raftlog.client.cluster.waiting import result_of
from raftlog.client.consumer.assigned_partition import (
    Aborted,
    AssignedPartition,
    end_offset_and_term_of,
    is_hidden,
    unreadable,
)
from raftlog.client.consumer.fetcher import Fetcher
from raftlog.client.consumer.mirrors import wait_for_mirrors
from raftlog.client.consumer.missed_tombstones import MissedTombstones, TombstoneWatch
from raftlog.client.consumer.offsets import (
    ISOLATIONS,
    LOOKUP_TIMEOUT_S,
    UNKNOWN_TERM,
    OffsetFinder,
    PartitionName,
    to_ms,
    to_topic_partition,
)
from raftlog.client.consumer.read_ends import ReadEnds
from raftlog.client.producer.accumulator import RECORD_OVERHEAD
from raftlog.client.producer.routes import too_large
from raftlog.client.producer.sync_producer import Producer
from raftlog.client.work.dead_letters import DeadLetterTopics, dead_letter_topic_for, plain_dead_letter
from raftlog.errors import UnstableOffsets
from raftlog.net.connection import RpcConnection
from raftlog.net.network import ignore_exception
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_queues import RUNNING
from raftlog.net.rpc_records import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    ArchivedVolumesRequest,
    FetchedPartition,
    FetchPartition,
    FetchRequest,
    FetchResponse,
)
from raftlog.net.rpc_transactions import OpenTransactionsRequest
from raftlog.processing.state_lookup import window_results
from raftlog.queues.dead_letter_admin import DeadLetter, DeadLetterAdmin, LetterOutcome
from raftlog.queues.previews import preview_letters, preview_task_removal, preview_task_retry
from raftlog.queues.running import FLUSH_GRACE_S
from raftlog.queues.sync_queue import Queue
from raftlog.queues.sync_work import WorkThreads
from raftlog.queues.task import TaskId
from raftlog.queues.task_admin import TaskAdmin, TaskDetails, Unfinished
from raftlog.queues.task_ids import OriginalIds
from raftlog.util.backoff import DELAY_MAX_S

if TYPE_CHECKING:
    from raftlog.api import aio_log
    from raftlog.client.consumer import aio_consumer
    from raftlog.client.consumer.sync_consumer import Consumer

__all__ = [  # noqa: RUF022 - by subject
    # the client's main classes, and a helper that reads the results of windows
    "Log", "Producer", "window_results",
    # connections and metadata
    "client_of", "cluster_of", "connect", "io_thread", "Bootstrap", "ClusterClient", "ProcessClient",
    "RpcConnection", "PartitionView", "TopicView", "partition_of", "Backoff", "retry", "ignore_exception",
    "result_of",
    "wait_within",
    "LOOKUP_TIMEOUT_S", "UNKNOWN_TOPIC_GRACE_S", "ELECTION_WAIT_S",
    "ENDLESS_DELIVERY", "inherits_deadline", "is_outage", "no_deadline",
    # offsets and groups
    "OffsetFinder", "PartitionName", "to_topic_partition", "to_ms", "GroupOffset", "GROUPS_TOPIC",
    "TRANSACTIONS_TOPIC", "OFFSET_EARLIEST",
    "OFFSET_LATEST", "ReadEnds", "UNKNOWN_TERM", "translate_offsets",
    # reading frames
    "FetchPartition", "FetchRequest", "FetchResponse", "ArchivedVolumesRequest", "Fetcher",
    "AssignedPartition", "Aborted", "end_offset_and_term_of", "is_hidden", "unreadable", "ISOLATIONS",
    "READ_COMMITTED", "READ_UNCOMMITTED", "FetchedPartition", "MissedTombstones", "TombstoneWatch",
    "ignore_missed_tombstones", "wait_for_mirrors",
    # writing
    "send_encoded", "send_offsets", "keep_group", "find_hazard",
    "identity_of", "wait_for_markers", "Identity", "too_large",
    "RECORD_OVERHEAD", "DeadLetterTopics", "plain_dead_letter", "dead_letter_topic_for",
    # queues
    "TaskId", "WorkThreads", "DELAY_MAX_S", "RUNNING", "FLUSH_GRACE_S", "DeadLetter", "LetterOutcome",
    "TaskDetails", "Unfinished", "issue_task_id", "TaskAdmin", "dead_letter_admin", "preview_letters",
    "preview_task_removal", "preview_task_retry", "describe_queue_now",
]  # fmt: skip


def client_of(log: Log) -> ProcessClient:
    """Return a Log's client in this process: its connections (``.cluster``) and their I/O thread (``.io``).

    Raises:
        Closed: The Log is closed.
    """
    return log._connected()


def cluster_of(log: aio_log.Log) -> ClusterClient:
    """Return an async Log's cluster client on the running event loop. Raise Closed if the Log is closed."""
    return log._connected()


def dead_letter_admin(log: aio_log.Log, topic: str, source: str | None, group: str | None) -> DeadLetterAdmin:
    """Return the object through which a Log lists, retries and removes a topic's dead letters."""
    return log._dead_letter_admin(topic, source, group)


def send_encoded(producer: Producer, topic: str, partition: int | None, batch: bytes, records: int) -> None:
    """Send an already encoded batch. If ``partition`` is None, the producer chooses a partition.

    Raises the same errors as ``Producer.send_batch``.
    """
    producer._send_encoded(topic, partition, batch, records)


def send_offsets(
    log: Log,
    producer: Producer,
    group: str,
    offsets: Mapping[Any, int],
    tombstones: TombstoneWatch | None = None,
) -> None:
    """Add offset commits to the producer's open transaction.

    The offsets are for the consumer group of a Ray Data pipeline, which has no members.

    Args:
        tombstones: Tracks which tombstones the group still needs to read. This is stored with the offsets.
    """
    client = client_of(log)
    client.io.call(check_topics(client.cluster, offsets, LOOKUP_TIMEOUT_S))
    positions = {name: (offset, UNKNOWN_TERM) for name, offset in offsets.items()}
    committer = EmptyGroupCommitter(client.cluster, group, tombstones)
    client.io.call(producer._manager.send_offsets(committer, positions))
    keep_group(log, group)


def keep_group(log: Log, group: str) -> None:
    """Exempt the offsets of a pipeline's group from expiry."""
    client = client_of(log)
    client.io.call(keep_offsets(client.cluster, group))


def translate_offsets(log: Log, former: Mapping[Any, tuple[str, int]]) -> dict[Any, int]:
    """Translate offsets from before a topic was restored into offsets of the restored topic, using the
    archive.

    ``former`` maps each partition to (the topic's id before the restore, the offset).

    Raises:
        RaftlogError: The restored topic lacks an offset, or this process cannot read the restore point.
    """
    from raftlog.restoring.positions import Lineage
    from raftlog.restoring.target import Target

    client = client_of(log)
    lineage = Lineage(client.io.call(Target.open(client.cluster)))
    translated = {}
    for name, (topic_id, offset) in former.items():
        new_offsets = client.io.call(lineage.translate(name, bytes.fromhex(topic_id), [offset]))
        translated[name] = new_offsets[offset]
    return translated


def deleted_topics_of(log: Log, group: str) -> list[str]:
    """Return the hexadecimal ids of the deleted topics in which a group still has offsets. Brokers show them
    only to users who may restore topics.
    """
    from raftlog.restoring.target import Target

    client = client_of(log)
    topics = client.io.call(client.cluster.list_topics(timeout=LOOKUP_TIMEOUT_S))
    present = {topic.topic_id for topic in topics}
    commits = client.io.call(Target(client.cluster).offsets(group))
    return sorted({topic_id.hex() for topic_id, _ in commits if topic_id not in present})


def ignore_missed_tombstones(consumer: Consumer[Any] | aio_consumer.Consumer[Any]) -> None:
    """Turn off a consumer's check that compaction has removed no unread tombstones. Use this for consumers
    that only inspect records.
    """
    consumer._core.tombstones.is_enabled = False


def identity_of(producer: Producer) -> Identity:
    """Return the producer id and epoch of the producer's open transaction."""
    return producer._manager._identity


def wait_for_markers(log: Log, topic: str, identity: Identity, timeout: float) -> None:
    """Wait until no partition of a topic has an open transaction of this producer.

    Raises:
        RaftlogError: This could not be confirmed within ``timeout`` seconds.
    """
    client = client_of(log)
    cluster = client.cluster

    async def ended(view: PartitionView) -> None:
        request = OpenTransactionsRequest(view.topic_id, view.index)

        async def check_ended() -> None:
            response, _ = await cluster.call_leader(view, request, timeout=timeout)
            if any((row.producer_id, row.epoch) == identity for row in response.open):
                raise UnstableOffsets(f"{view} does not have the commit marker yet")

        deadline = asyncio.get_running_loop().time() + timeout
        await retry(check_ended, random=cluster.runtime.random, deadline=deadline)

    async def all_ended() -> None:
        views = (await cluster.topic(topic, timeout=timeout)).partitions
        await asyncio.gather(*(ended(view) for view in views))

    client.io.call(all_ended())


def issue_task_id(queue: Queue, topic: str, task: TaskId) -> str:
    """Return the id that ``put`` has returned for a task of any topic in the queue's cluster."""
    return queue._io.call(OriginalIds(queue._core.context.cluster).issue(topic, task))
