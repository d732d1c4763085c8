"""Protects the committed offsets of processors and pipelines from expiry.

If such a group lost its offsets while the records remain, its next run would write every result again.
"""

import asyncio
import logging
from contextlib import AsyncExitStack
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.errors import RaftlogError
from raftlog.net.rpc_groups import KeepOffsetsRequest

log = logging.getLogger("raftlog.client")

RETRY_S: Final = 30.0
"""How often a worker repeats a request that has failed."""
_TIMEOUT_S: Final = 10.0


async def keep_offsets(cluster: ClusterClient, group: str) -> bool:
    """Ask the coordinator to keep the group's offsets for as long as their topics exist.

    The group is created if it is missing. A failure is not raised, because the caller can work without this
    protection and will ask again.

    Returns:
        Whether the offsets are now protected.
    """
    try:
        view = await coordinator(cluster, GROUPS_TOPIC, group, timeout=_TIMEOUT_S)
        request = KeepOffsetsRequest(view.topic_id, view.index, group)
        await cluster.call_leader(view, request, timeout=_TIMEOUT_S)
    except RaftlogError as error:
        log.info("group %s: cannot protect the committed offsets from expiry yet: %s", group, error)
    else:
        return True
    return False


async def start_keeping_offsets(cluster: ClusterClient, group: str, stack: AsyncExitStack) -> None:
    """Call :func:`keep_offsets`. If that fails, keep trying in the background until ``stack`` is closed."""

    async def retry() -> None:
        while True:
            await asyncio.sleep(RETRY_S)
            if await keep_offsets(cluster, group):
                return

    if not await keep_offsets(cluster, group):
        stack.callback(asyncio.create_task(retry()).cancel)
