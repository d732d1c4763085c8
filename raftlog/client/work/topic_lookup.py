"""Looks up a loop's topics before the loop waits at the gate of a deployment."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.errors import RaftlogError

log = logging.getLogger("raftlog.client")

_RETRY_S: Final = 0.5


async def look_up_topics(
    cluster: ClusterClient, topics: Iterable[str], is_stopped: Callable[[], bool]
) -> None:
    """Check that the topics exist, and wait for the brokers if they are unreachable.

    This is all that a loop may do before the gate. Opening its source would join the group or replace the
    queue's settings, and so disturb the version that is still running.

    Raises:
        UnknownTopic, PermissionDenied, Closed.
    """
    for name in topics:
        while not is_stopped():
            try:
                await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
            except RaftlogError as error:
                if not error.retriable:
                    raise
                log.info("cannot look up topic %s yet, and will retry: %s", name, error)
                await asyncio.sleep(_RETRY_S)
            else:
                break
