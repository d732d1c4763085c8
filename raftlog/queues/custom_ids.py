"""Tasks with caller-supplied ids. Each such task is written once, no matter how many times it is put.

The task id is hashed into a producer id, and the task is written as the only batch of that idempotent
producer. The partition therefore drops a second copy as a duplicate. However, an earlier copy may be in a
different partition, if partitions were added or the key has changed. All partitions are therefore checked
first. With the same request, the leader of partition 0 reserves the id for the chosen partition, so that two
clients cannot write it to different partitions at the same time.
"""

import asyncio
import hashlib
import re
from typing import Any, Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.errors import ConfigError, RequestTimeout
from raftlog.model.id_checksums import CHECKSUM_PATTERN
from raftlog.model.task_records import CALLER_ID_EPOCH, ID_HEADER, TOKEN_PATTERN, Headers
from raftlog.net.rpc_queues import FindTaskRequest, FindTaskResponse
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.queues.task import TaskId
from raftlog.record.codec import BatchBuilder
from raftlog.record.partitioner import DefaultPartitioner

ID_CHARS_MAX: Final = 200
_RESERVED_POLL_S: Final = 0.02
_GENERATED_ID_PATTERN: Final = re.compile(
    r"[0-9]{1,9}-[0-9]{1,18}-[0-9]{13}" f"(-{TOKEN_PATTERN}|-{CHECKSUM_PATTERN})?"
)


def is_valid_custom_id(given: Any) -> bool:
    """Return whether this value is valid as a caller-supplied task id."""
    return (
        isinstance(given, str)
        and 0 < len(given) <= ID_CHARS_MAX
        and given.isprintable()
        and not _GENERATED_ID_PATTERN.fullmatch(given)
    )


async def find_by_custom_id(cluster: ClusterClient, topic: TopicView, task_id: str) -> TaskId | None:
    """Return the location of the task with this caller-supplied id, or None if no partition has it."""
    _, responses = await _find_in_all_partitions(cluster, topic, task_id, None)
    for partition, response in enumerate(responses):
        if response.offset >= 0:
            return TaskId(partition, response.offset, response.time_ms, None)
    return None


async def put_once(
    cluster: ClusterClient, topic: TopicView, task_id: str, value: bytes | None, key: Any, headers: Headers
) -> None:
    """Write a task, unless one with this id already exists.

    Raises:
        ConfigError: the id is invalid, or the partition cannot track another id.
        InvalidRecord, RecordTooLarge: the task was not written.
        RequestTimeout, ConnectionLost: the task may or may not have been written.
    """
    if not is_valid_custom_id(task_id):
        raise ConfigError(
            f"id must be a string of 1 to {ID_CHARS_MAX} printable characters, and must not have the "
            f"format of the ids that put() generates (partition-offset-timestamp), got {task_id!r:.300}"
        )

    batch = BatchBuilder(1 << 20)
    batch.append(cluster.runtime.wall_ms(), key, value, (*headers, (ID_HEADER, task_id.encode())))
    partitioning_key = task_id.encode() if key is None else key

    reservation = await _reserve_id(cluster, topic, task_id, partitioning_key)
    if reservation is None:  # The task already exists.
        return
    target, responses = reservation

    view = topic.partitions[target]
    if responses[view.index].is_full:
        raise ConfigError(
            f"cannot add the task: too many waiting tasks have custom ids, so {topic.name}[{view.index}] "
            "cannot track another task id without forgetting one of theirs",
            hint="let workers catch up, or add partitions",
        )

    # The hash of the id serves as the producer id, so the partition drops a second copy as a duplicate.
    request = ProduceRequest([ProducePartition(topic.topic_id, view.index)], counted=True)
    # The task is that producer's only batch, so it has a fixed epoch and the sequence number 0.
    payload = batch.finish().seal(_hash_task_id(task_id), CALLER_ID_EPOCH, 0)
    await cluster.call_leader(view, request, payload, timeout=CALL_TIMEOUT_S)


async def _reserve_id(
    cluster: ClusterClient, topic: TopicView, task_id: str, partitioning_key: bytes
) -> tuple[int, list[FindTaskResponse]] | None:
    """Reserve a task's id for the partition that its key chooses, unless some partition has the task.

    Return that partition and the response of each partition, or None if the task exists.
    """
    clock = asyncio.get_running_loop().time
    began = clock()
    while True:
        target, responses = await _find_in_all_partitions(cluster, topic, task_id, partitioning_key)
        # A partition that already has the task responds with its offset.
        if any(response.offset >= 0 for response in responses):
            return None
        # Partition 0 says whether another client has reserved the id for a different partition. If not, it
        # has now reserved the id for ``target``.
        if not responses[0].is_reserved:
            return target, responses
        # Wait until the other client's task appears, or until its reservation expires.
        if clock() - began > CALL_TIMEOUT_S:
            raise RequestTimeout(
                f"cannot add task {task_id!r}: another client keeps putting this id with a different key",
                indeterminate=False,
            )
        await asyncio.sleep(max(_RESERVED_POLL_S, (clock() - began) / 10))


async def _find_in_all_partitions(
    cluster: ClusterClient, topic: TopicView, task_id: str, key: bytes | None
) -> tuple[int, list[FindTaskResponse]]:
    """Ask every partition for a task, including partitions that were added since the metadata was cached.

    Args:
        key: the bytes that choose the task's partition if the caller is about to write it, or else None.

    Returns:
        The partition that ``key`` has chosen (or -1), and the response of each partition.
    """
    digest = _hash_task_id(task_id)
    partitioner = DefaultPartitioner(cluster.runtime.random)
    while True:
        count = len(topic.partitions)
        target = -1 if key is None else partitioner.partition(key, count)
        # A deposed leader may not know the newest tasks. In a mere lookup, ``confirms`` therefore makes each
        # leader confirm its leadership before it says that the task does not exist.
        requests = [
            cluster.call_leader(
                view,
                FindTaskRequest(
                    topic.topic_id, view.index, digest, confirms=key is None, partitions=count, target=target
                ),
                timeout=CALL_TIMEOUT_S,
            )
            for view in topic.partitions
        ]

        responses: list[FindTaskResponse] = []
        for outcome in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
            response, _ = outcome
            responses.append(response)

        # Each leader says how many partitions it knows. If one knows more than we have asked, ask again.
        if all(response.partitions <= count for response in responses):
            return target, responses
        await cluster.metadata([topic.name], timeout=CALL_TIMEOUT_S)


def _hash_task_id(task_id: str) -> int:
    """Return a hash of 63 bits, which is valid as a producer id."""
    return int.from_bytes(hashlib.sha256(task_id.encode()).digest()[:8]) >> 1
