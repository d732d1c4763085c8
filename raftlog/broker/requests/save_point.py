"""Requests a restore point from the metadata leader before a destructive request, such as deleting a topic.

Both the native protocol and the Kafka protocol use this module.
"""

import asyncio
import logging
from typing import Final

from msgspec.structs import replace

from raftlog.broker.replication.leader_router import METADATA_LOG, LeaderRouter, is_retriable
from raftlog.errors import NoRestorePoint, RaftlogError
from raftlog.net.rpc import POINT_IF_POSSIBLE, PointWanted
from raftlog.net.rpc_points import SavePointRequest

logger = logging.getLogger("raftlog.broker")

_RESPONSE_S: Final = 1.0
"""The metadata leader waits a limited time for a restore point. The requesting broker waits this many seconds
longer, so that the leader's response has time to arrive.
"""


async def save_point(router: LeaderRouter, request: SavePointRequest, wanted: PointWanted) -> None:
    """Request a restore point before a deletion, and wait until the point is saved.

    The wait has a time limit, because the deletion may be urgently needed to free a full disk.

    Raises:
        NoRestorePoint: No restore point was saved, and the client requires one.
    """
    request = replace(request, wait_ms=min(wanted.wait_ms, POINT_IF_POSSIBLE.wait_ms))
    limit_s = request.wait_ms / 1000 + _RESPONSE_S
    try:
        async with asyncio.timeout(limit_s):
            await router.send_to_leader(METADATA_LOG, request, retry_for_s=limit_s, should_retry=is_retriable)
    except (RaftlogError, TimeoutError) as error:
        why = error.message if isinstance(error, RaftlogError) else "the metadata leader has not responded"
        message = f"no complete restore point could be taken before {request.action}: {why}"
        is_repeated_trim = getattr(error, "is_repeated_trim", False)
        # Log a warning, unless the point was skipped on purpose: repeated requests to delete a topic's old
        # records get only one restore point an hour. Kafka Streams sends such a request every 30 seconds, so
        # those warnings would flood the log.
        if not is_repeated_trim:
            logger.warning("%s", message)
        if wanted.is_required:
            raise NoRestorePoint(message, is_repeated_trim=is_repeated_trim) from error
