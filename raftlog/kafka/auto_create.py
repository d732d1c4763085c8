"""Auto-creates the missing topics that a Kafka client names in a Metadata request."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from kio.schema.errors import ErrorCode

from raftlog.errors import RaftlogError, RequestTimeout
from raftlog.kafka.controller import change_metadata, check_collision, wait_for_leaders
from raftlog.kafka.errors import error_code
from raftlog.kafka.permissions import creation_denial
from raftlog.kafka.session import Session
from raftlog.net.rpc_metadata import CreateTopicRequest

_TIMEOUT_S: Final = 10.0
_CONCURRENCY_MAX: Final = 10
"""The maximum number of topics that one request creates concurrently."""
_KAFKA_INTERNAL_TOPICS: Final = frozenset({"__cluster_metadata", "__consumer_offsets", "__transaction_state"})
"""Kafka's internal topics, which are never auto-created. Tools look for them, and empty topics with these
names would mislead those tools.
"""


async def create_missing(session: Session, names: Sequence[str]) -> Mapping[str, ErrorCode]:
    """Create topics that are missing from this broker's metadata, if auto-creation is enabled and the client
    has permission.

    Returns the error code for each topic that still does not exist.
    """
    config = session.config
    errors = dict.fromkeys(names, ErrorCode.unknown_topic_or_partition)
    if not config.kafka_auto_create:
        return errors

    denied = [name for name in names if creation_denial(session, name) is not None]
    errors.update(dict.fromkeys(denied, ErrorCode.topic_authorization_failed))
    to_create = set(names) - {*denied, *_KAFKA_INTERNAL_TOPICS}
    semaphore = asyncio.Semaphore(_CONCURRENCY_MAX)

    async def create(name: str) -> None:
        # A replication factor of 0 lets the cluster choose.
        request = CreateTopicRequest(
            name, partitions=config.num_partitions, replication_factor=0, config={}, exist_ok=True
        )
        try:
            check_collision(session, name)
            async with semaphore:
                await change_metadata(session, request, _TIMEOUT_S)
                await wait_for_leaders(session, name, _TIMEOUT_S)
        # LEADER_NOT_AVAILABLE makes the client retry.
        except RequestTimeout:
            errors[name] = ErrorCode.leader_not_available
        except RaftlogError as error:
            errors[name] = ErrorCode.leader_not_available if error.retriable else error_code(error)
        else:
            del errors[name]

    try:
        async with asyncio.timeout(_TIMEOUT_S):
            await asyncio.gather(*map(create, sorted(to_create)))
    except TimeoutError:
        pass  # Clients retry the topics that are still missing.
    return errors
