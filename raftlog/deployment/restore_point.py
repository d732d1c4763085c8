"""Takes a named restore point before a new version is deployed, so that the version's changes to state can be
undone.
"""

import asyncio
from typing import Final

from raftlog.api import aio_log
from raftlog.deployment.declaration import Declaration
from raftlog.deployment.status import DeployPoint
from raftlog.errors import RaftlogError

MARK_TIMEOUT_S: Final = 15.0


async def point_before(log: aio_log.Log, declaration: Declaration, *, is_new: bool) -> DeployPoint | None:
    """Take a restore point before a version is deployed, or look up the one that was already taken.

    Return None if no restore point is needed. If taking it fails, the result contains a warning.

    Args:
        is_new: Whether a new version is about to be added. If False, the user has repeated the deploy of the
            newest version. That version may already have changed state, so its existing restore point is
            looked up.
    """
    # A first deploy has no earlier state to go back to, and a repeated deploy that has already ended changes
    # nothing.
    if declaration.current is None or not (is_new or declaration.rollout):
        return None

    name = _point_name(declaration, is_new=is_new)

    try:
        async with asyncio.timeout(MARK_TIMEOUT_S):
            if is_new:
                has_point = await _mark_new_point(log, name)
            else:
                has_point = name in (await log.describe_points()).marks
            if not has_point:
                return None
    except (RaftlogError, TimeoutError) as error:
        why = str(error) or f"the archive took longer than {MARK_TIMEOUT_S:g} s"
        return DeployPoint("", (), f"the deploy continues without a restore point: {why}")

    loops = declaration.version(declaration.current).loops
    return DeployPoint(name, tuple(sorted({loop.owner for loop in loops if loop.kind == "process"})))


def _point_name(declaration: Declaration, *, is_new: bool) -> str:
    """Return the name of the restore point before the next version, or before the newest existing one."""
    number = max(version.number for version in declaration.versions)
    if is_new:
        number += 1
    return f"deploy-{declaration.name}-v{number}-{declaration.uid[:6]}"


async def _mark_new_point(log: aio_log.Log, name: str) -> bool:
    """Take a restore point with this name. Return False if the archive does not keep restore points."""
    points = await log.describe_points()
    if not points.keeps_points:
        return False

    # If a restore point with this name already exists, it is from an interrupted attempt at the
    # same deploy. Remove the name from that point, and take a new point.
    if name in points.marks:
        await log.unmark_point(name, missing_ok=True)
    await log.mark_point(name, keep=points.keep_ms / 1000)
    return True
