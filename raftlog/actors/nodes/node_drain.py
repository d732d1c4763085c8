"""Interprets Ray's announcement that a node is about to stop, and tells a broker when to stop with it.

When Kubernetes or systemd sends SIGTERM to ``ray start --block``, Ray marks the node as draining, with a
deadline 30 seconds later. The node exits as soon as its actors have ended, and kills them at the deadline.
Brokers never receive the signal themselves, so each one watches for the drain of its own node.

Ray reports only the deadline of a drain, not its reason. A drain with a deadline is taken for a restart,
unless the node is a spot instance. A drain without a deadline means that the node is being retired.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.actors.ray_internals import ray_private

logger = logging.getLogger("raftlog.actors")

_POLL_S: Final = 1.0
_STOPPING_WINDOW_S: Final = 60.0
"""A draining Ray node counts as about to stop once its drain deadline is at most this far away.

Until then, the broker on that node keeps serving.
"""
_HANDOVER_S: Final = 10.0
"""How long the broker of a restarting node waits for other brokers to take over its leaderships."""
_CLOSE_BEFORE_DEADLINE_S: Final = 10.0
"""The time that a broker reserves for flushing its data before Ray stops its node.

The broker begins to close at least this long before the node's drain deadline.
"""


def draining_nodes() -> Mapping[str, int]:
    """Return node id -> deadline in milliseconds since 1970 (0 if there is none), for each draining node.

    Ray has no public API for this. If the private one is missing or has changed, nodes leave without warning,
    and their replicas are replaced afterwards.
    """
    get_draining = ray_private("worker", "global_worker", "gcs_client", "get_draining_nodes")
    if get_draining is None:
        return {}
    deadlines = get_draining()
    return deadlines if isinstance(deadlines, dict) else {}


def is_stopping(deadline_ms: int) -> bool:
    """Return whether a node with this drain deadline is about to stop.

    Ray does not enforce the deadline of ``ray drain-node``, so a node may keep running after it. The result
    becomes False again a minute after the deadline. The node's closed broker is then replaced like any other
    unreachable broker.
    """
    return bool(deadline_ms) and abs(_seconds_until(deadline_ms)) <= _STOPPING_WINDOW_S


def _seconds_until(deadline_ms: int) -> float:
    return deadline_ms / 1000 - time.time()


async def wait_until_node_stops(node_id: str, *, is_transient: bool, leads: Callable[[], bool]) -> None:
    """Return when the broker on this node should close, because the node is about to stop.

    Args:
        node_id: The broker's node.
        is_transient: True on a spot instance. Its broker serves for as long as possible, because its replicas
            are being copied from it. Any other broker closes early, so that its node restarts sooner.
        leads: Returns whether the broker still leads a partition that another broker could lead.
    """
    loop = asyncio.get_running_loop()
    deadline_ms = 0
    while not is_stopping(deadline_ms):
        await asyncio.sleep(_POLL_S)
        try:
            deadline_ms = (await asyncio.to_thread(draining_nodes)).get(node_id, 0)
        except Exception as error:  # noqa: BLE001 - whatever Ray raises while its control store (GCS) is down
            logger.debug("cannot list the draining nodes of the Ray cluster: %s", error)

    wait_s = _seconds_until(deadline_ms) - _CLOSE_BEFORE_DEADLINE_S
    close_at = loop.time() + (wait_s if is_transient else min(wait_s, _HANDOVER_S))
    while loop.time() < close_at and (is_transient or leads()):  # noqa: ASYNC110 - no event covers all replicas
        await asyncio.sleep(_POLL_S / 10)
