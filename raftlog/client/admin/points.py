"""Keeps, names and lists restore points: the cuts (cluster snapshots) that a cluster's archive retains."""

import asyncio
from datetime import datetime
from typing import Final

from raftlog.archive.bucket import Bucket
from raftlog.archive.point import Point, PointName
from raftlog.client.admin.display import Description
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import Busy, ConfigError, DataNotFound
from raftlog.net import rpc_points as rpc
from raftlog.net.rpc import Request, Struct
from raftlog.util.commands import shell_command
from raftlog.util.times import parse_past_time
from raftlog.util.units import Span, seconds_of

_SECONDS_MAX: Final = 10**12


class PointsDescription(Description, frozen=True):
    """Describes which restore points a cluster keeps."""

    archive: str
    """The URL of the cluster's folder in its archive, or an empty string if it has no archive."""
    keep_ms: int
    """How long restore points are kept. The default is an hour, and the value is 0 without an archive."""
    marks: dict[str, int]
    """Maps the name of each named restore point to the point's number."""

    @property
    def keeps_points(self) -> bool:
        """Whether the archive keeps restore points for longer than the default."""
        from raftlog.archive.cut_retention import KEPT_MS

        return self.keep_ms > KEPT_MS


class MarkedPoint(Description, frozen=True):
    """Describes a restore point that has just been given a name."""

    name: str
    """The restore point's name."""
    cut: int
    """The number of the restore point."""
    time_ms: int
    """The restore point contains everything that was acknowledged before this time."""
    expires_ms: int
    """When the restore point's name expires, in milliseconds since the epoch."""


class PointMethods(ClusterMethods):
    """The methods for restore points. Only an administrator may call those that change something."""

    async def describe_points(self, timeout: float = CALL_TIMEOUT_S) -> PointsDescription:
        """Return how long the archive keeps restore points, and the names that have been given to points."""
        response = await _call(self._cluster, rpc.DescribePointsRequest(), timeout)
        return PointsDescription(response.archive, response.keep_ms, response.marks)

    async def points(self, topic: str | None = None) -> list[Point]:
        """Return the restore points, oldest first. This process needs access to the archive's store.

        Args:
            topic: Return only the points that have this topic, with its id and its end offsets.
        """
        from raftlog.archive.points import list_points

        return await list_points(await open_archive(self._cluster), topic)

    async def find_point(self, point: PointName) -> Point:
        """Return a restore point. This process needs access to the archive's store.

        Args:
            point: A name, a point's number, or a time, which selects the newest point at or before it.

        Raises:
            DataNotFound: There is no such point.
        """
        from raftlog.archive.points import resolve_point

        cluster = self._cluster
        bucket = await open_archive(cluster)
        resolved, _ = await resolve_point(bucket, point, cluster.runtime.wall_ms())
        return resolved

    async def keep_points(self, duration: Span, timeout: float = CALL_TIMEOUT_S) -> None:
        """Keep a restore point for each hour, and one before each destructive command.

        Args:
            duration: How long each point is kept, such as "7d", or in seconds. The minimum is "1h".
                Shortening the duration deletes the older points that have no name.
            timeout: The timeout in seconds.
        """
        await _call(self._cluster, rpc.KeepPointsRequest(duration_ms(duration, "duration")), timeout)

    async def mark_point(
        self,
        name: str,
        *,
        at: PointName | None = None,
        keep: Span | None = None,
        timeout: float = CALL_TIMEOUT_S,
    ) -> MarkedPoint:
        """Save everything that has been acknowledged so far as a named restore point.

        Args:
            name: A letter, followed by any of the characters a-z A-Z 0-9 . _ -
            at: Give the name to this existing restore point, instead of taking a new one. If the point
                already has this name, its expiry is renewed.
            keep: How long the point is kept from now on, such as "30d", or in seconds. The default is the
                duration of ``keep_points``, but at least a day.
            timeout: The timeout in seconds.

        Raises:
            ConfigError: Another point has this name, or the cluster has no archive.
            Busy: The archive or a partition is unavailable. Nothing was marked.
        """
        from raftlog.archive.point_settings import check_name

        check_name(name)
        keep_ms = None if keep is None else duration_ms(keep, "keep")

        if at is None:
            # A restore point is a cut: a snapshot of the cluster in the archive, identified by its number.
            taken = await _take_cut(self._cluster, timeout)
            if taken.left_out:
                raise Busy(
                    f"the point {name!r} was not marked, because it would lack the newest records of "
                    f"{len(taken.left_out)} unavailable partition(s), such as {taken.left_out[0]}",
                    hint=f"{shell_command('raftlog health', cluster=self._cluster.name)} says what is wrong",
                )
            cut = taken.cut
        elif type(at) is int:
            cut = at
        else:
            cut = (await self.find_point(at)).cut

        marked = await _call(self._cluster, rpc.MarkPointRequest(name, cut, keep_ms), timeout)
        return MarkedPoint(name, cut, marked.time_ms, marked.expires_ms)

    async def unmark_point(
        self, name: str, *, missing_ok: bool = False, timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Remove a restore point's name. The point then expires like any other unnamed point.

        Raises:
            DataNotFound: No point has this name, and ``missing_ok`` is False.
        """
        if not missing_ok and name not in (points := await self.describe_points(timeout)).marks:
            raise DataNotFound(
                f"there is no point named {name!r}",
                path=points.archive,
                hint=f"{shell_command('raftlog archive points', cluster=self._cluster.name)} lists the "
                "points",
            )
        await _call(self._cluster, rpc.UnmarkPointRequest(name), timeout)

    async def expire_points(self, before: str | datetime, timeout: float = CALL_TIMEOUT_S) -> None:
        """Expire all restore points before a time, including those with names. This cannot be undone.

        Args:
            before: A time, such as "2026-12-28 09:00Z", "3d ago" or "now".
            timeout: The timeout in seconds.
        """
        before_ms = parse_past_time(before, self._cluster.runtime.wall_ms())
        # Expiry never removes the newest restore point. Take a new one first, because on an idle cluster the
        # newest point may be one that the user wants to expire.
        await _take_cut(self._cluster, timeout)
        await _call(self._cluster, rpc.ExpirePointsRequest(before_ms), timeout)


async def open_archive(cluster: ClusterClient) -> Bucket:
    """Return the cluster's folder in its archive, for reading with this process's own credentials.

    Raises:
        ConfigError: The cluster has no archive.
    """
    response = await _call(cluster, rpc.DescribePointsRequest(only_url=True), CALL_TIMEOUT_S)
    if not response.archive:
        raise ConfigError(
            "restore points need an archive, and this cluster has none",
            hint="shut it down, and start it with "
            f"{shell_command('raftlog start --archive URL', cluster=cluster.name)}",
        )
    return cluster.open_bucket(response.archive)


def duration_ms(given: Span, name: str) -> int:
    """Convert a retention period for restore points to milliseconds. Raise ConfigError if it is invalid."""
    seconds = seconds_of(given, name)
    if not isinstance(seconds, int | float) or not 0 < seconds < _SECONDS_MAX:
        raise ConfigError(f"{name} must be a positive, finite duration such as '7d', got {given!r}")
    return round(seconds * 1000)


async def _take_cut(cluster: ClusterClient, timeout: float) -> rpc.TakeCutResponse:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    taken = await _call(cluster, rpc.TakeCutRequest(), timeout)
    while not taken.cut:
        if loop.time() >= deadline:
            why = taken.failure or "the upload has not finished"
            raise Busy(f"no restore point was saved within {timeout:g} s: {why}")
        taken = await _call(cluster, rpc.TakeCutRequest(taken.ticket), timeout)
    return taken


async def _call[R: Struct](cluster: ClusterClient, request: Request[R], timeout: float) -> R:
    response, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=timeout)
    return response
