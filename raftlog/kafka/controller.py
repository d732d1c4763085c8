"""Forwards metadata changes to the leader of the metadata group, from whichever broker received the
request.
"""

import asyncio
import contextlib
from collections import defaultdict
from typing import Any, Final

import msgspec

from raftlog.broker.replication.leader_router import METADATA_LOG, is_retriable
from raftlog.errors import InvalidTopic, RaftlogError, RequestTimeout
from raftlog.kafka.session import Session
from raftlog.net.rpc import Request, Struct
from raftlog.net.rpc_metadata import CreateTopicRequest
from raftlog.net.rpc_records import OFFSET_EARLIEST, ListOffsetsRequest, OffsetQuery
from raftlog.security.acls import Operation, Resource
from raftlog.state.metadata_commands import Command

CHANGE_TIMEOUT_S: Final = 30.0
"""The maximum time that a metadata change may take, even if the client allows more."""
_LEADERS_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.05


async def change_metadata[R: Struct](
    session: Session,
    request: Request[R],
    timeout: float,
    error_if_already_done: type[RaftlogError] | None = None,
) -> R | None:
    """Send a request to the metadata group's leader, and wait until this broker has applied the result.

    Args:
        session: the client's session.
        request: the change to make.
        timeout: the client's timeout, in seconds.
        error_if_already_done: the error class which, when raised by a retry, means that an earlier attempt
            succeeded.

    Returns:
        The response, or None if the request succeeded but its response was lost.

    Raises:
        RaftlogError: the request was rejected, or the last attempt failed.
    """
    router = session.router
    loop = asyncio.get_running_loop()
    deadline = loop.time() + min(max(timeout, 1.0), CHANGE_TIMEOUT_S)

    try:
        response = await router.send_to_leader(
            METADATA_LOG, request, retry_for_s=deadline - loop.time(), backoff_s=_RETRY_S
        )
    except RaftlogError as error:
        outcome_is_unknown = error.retriable and error.indeterminate
        if not outcome_is_unknown or loop.time() + _RETRY_S >= deadline:
            raise

        # The first attempt may have taken effect. Repeat the request, but do not fail just because the change
        # is already there.
        await asyncio.sleep(_RETRY_S)
        repeated: Any = request
        if isinstance(request, CreateTopicRequest):  # The previous attempt may have created the topic.
            repeated = msgspec.structs.replace(request, exist_ok=True)
        try:
            response = await router.send_to_leader(
                METADATA_LOG,
                repeated,
                retry_for_s=deadline - loop.time(),
                should_retry=is_retriable,
                backoff_s=_RETRY_S,
            )
        except RaftlogError as refusal:
            if error_if_already_done is not None and isinstance(refusal, error_if_already_done):
                return None
            raise

    # ``version`` is the index of the change in the metadata log. The client's next request must see the
    # change.
    await _wait_until_applied(session, getattr(response, "version", 0), deadline)
    return response


async def apply_command(session: Session, command: Command) -> None:
    """Submit an idempotent command to the metadata group, and wait until this broker has applied it.

    Raises:
        RaftlogError: the command was rejected, or the last attempt failed.
    """
    deadline = asyncio.get_running_loop().time() + CHANGE_TIMEOUT_S
    version = await session.metadata.call(command, retry_for_s=CHANGE_TIMEOUT_S)
    await _wait_until_applied(session, version, deadline)


async def _wait_until_applied(session: Session, version: int, deadline: float) -> None:
    """Wait until this broker has applied the metadata log up to index ``version``. Raise RequestTimeout at
    loop time ``deadline``.
    """
    loop = asyncio.get_running_loop()
    while session.image.applied_index < version:
        if loop.time() >= deadline:
            raise RequestTimeout(
                "timed out waiting for a metadata change: the change was committed, but this broker has "
                "not applied it yet",
                indeterminate=True,
            )
        await asyncio.sleep(_RETRY_S / 10)


def check_collision(session: Session, name: str) -> None:
    """Raise InvalidTopic if ``name`` differs from an existing topic's name only in "." and "_". Metrics tools
    would confuse the two topics.
    """
    normalized_name = name.replace(".", "_")
    if "_" in normalized_name:
        for existing_name in session.image.topics:
            if existing_name != name and existing_name.replace(".", "_") == normalized_name:
                may_see = session.allows(Operation.DESCRIBE, Resource.TOPIC, existing_name)
                other = f"topic {existing_name!r}" if may_see else "another topic"
                raise InvalidTopic(
                    f"the topic name {name!r} differs from {other} only in '.' and '_', which Kafka "
                    "treats as a collision: choose another name"
                )


async def wait_for_leaders(session: Session, name: str, timeout: float) -> None:
    """Wait until every partition of a new topic has a leader that serves requests, or until the timeout.

    Clients use a new topic immediately, and some do not retry if a broker rejects their first request.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + min(timeout, _LEADERS_TIMEOUT_S)
    topic = session.image.topics.get(name)
    partitions_without_leader = set(range(len(topic.partitions))) if topic is not None else set()

    # A leader counts as serving once it answers a query for the earliest offset without an error.
    async def ask(broker_id: int, topic_id: bytes, indexes: list[int]) -> None:
        queries = [OffsetQuery(topic_id, index, OFFSET_EARLIEST) for index in indexes]
        with contextlib.suppress(RaftlogError):
            response = await session.ask(broker_id, ListOffsetsRequest(queries), timeout=_LEADERS_TIMEOUT_S)
            answers = zip(indexes, response.answers, strict=True)
            partitions_without_leader.difference_update(
                index for index, answer in answers if answer.error is None
            )

    while topic is not None and partitions_without_leader and loop.time() < deadline:
        partitions_by_leader: dict[int, list[int]] = defaultdict(list)
        for index in partitions_without_leader:
            leader = session.leaders.find(topic.topic_id, index)
            if leader is not None:
                _, broker_id = leader
                partitions_by_leader[broker_id].append(index)
        await asyncio.gather(
            *(ask(broker_id, topic.topic_id, indexes) for broker_id, indexes in partitions_by_leader.items())
        )
        if partitions_without_leader:
            await asyncio.sleep(_RETRY_S / 5)
            topic = session.image.topic_by_id(topic.topic_id)
