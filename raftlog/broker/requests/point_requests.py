"""Handles the requests that manage restore points, on the leader of the metadata group.

The metadata leader also removes old cuts (cluster snapshots). Both activities take the same lock, so that a
cut cannot be removed while a request is giving it a name.
"""

from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Protocol

from msgspec.structs import replace

from raftlog.archive import cut_retention
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, cut_name, newest_cut, read_cut
from raftlog.archive.point_settings import (
    Policy,
    check_name,
    read_marks,
    read_policy,
    read_policy_or_default,
    remove_marks,
    write_mark_for,
    write_policy,
)
from raftlog.archive.points import first_cut_since
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.archiving.cuts.cut_maker import CutMaker
from raftlog.broker.hosting.host import CutMakerHost
from raftlog.broker.requests.replies import respond_with
from raftlog.errors import Busy, ConfigError, DataNotFound
from raftlog.net import rpc_points as rpc
from raftlog.net.rpc import Empty, Struct
from raftlog.net.server import Reply
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command
from raftlog.util.units import format_duration

CUT_WAIT_S: Final = 3.0
"""How long one request waits for a cut (cluster snapshot). The wait must be short, because a client closes
its connection after ten seconds without a response.
"""
KEEP_MS_MAX: Final = 3650 * 86_400_000
MARKS_MAX: Final = 10_000


class PointHost(CutMakerHost, Protocol):
    """The parts of the broker that these handlers need."""

    @property
    def cut_maker(self) -> CutMaker | None: ...
    def check_archive_is_mine(self) -> None: ...


class PointRequests:
    """Handlers for the requests of ``raftlog.net.rpc_points``.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: PointHost) -> None:
        self._broker = broker
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            rpc.DescribePointsRequest: partial(self._serve, self._describe),
            rpc.TakeCutRequest: partial(self._serve, self._take_cut),
            rpc.MarkPointRequest: partial(self._serve, self._name_point),
            rpc.UnmarkPointRequest: partial(self._serve, self._unmark),
            rpc.KeepPointsRequest: partial(self._serve, self._keep),
            rpc.ExpirePointsRequest: partial(self._serve, self._expire),
        }

    def _serve(
        self, work: Callable[[Any], Coroutine[Any, Any, Struct]], request: Any, _: memoryview, reply: Reply
    ) -> None:
        self._broker.metadata.replica.check_leading()
        if self._broker.archive is None and (self._broker.config.archive or self._broker.image.archive):
            raise Busy(f"broker {self._broker.broker_id} has not begun to use the archive yet")
        self._broker.spawn(respond_with(reply, partial(work, request)))

    def _check_supported(self) -> tuple[Archive, CutMaker]:
        """Return the archive and the object that takes its restore points. Raise if the cluster has no
        archive, or another cluster has taken the archive over.
        """
        broker = self._broker
        if broker.archive is None or broker.cut_maker is None:
            raise ConfigError(
                "restore points need an archive, and this cluster has none",
                hint="shut it down, and start it with "
                f"{shell_command('raftlog start --archive URL', cluster=UNKNOWN_CLUSTER)}",
            )
        broker.check_archive_is_mine()
        return broker.archive, broker.cut_maker

    @asynccontextmanager
    async def _lock_archive_for_change(self) -> AsyncIterator[Bucket]:
        archive, cut_maker = self._check_supported()
        replica = self._broker.metadata.replica
        async with cut_maker.retained_cuts.change_lock:
            await archive.check_owner()
            await replica.confirm_leadership()
            yield archive.bucket
            # The body of the ``async with`` block has changed which restore points are kept. Fail the request
            # if another broker has become the metadata leader meanwhile. That broker may have missed the
            # change, and may be deleting a point that the user wanted to keep.
            await replica.confirm_leadership()

    async def _describe(self, request: rpc.DescribePointsRequest) -> rpc.DescribePointsResponse:
        if self._broker.archive is None:
            return rpc.DescribePointsResponse("", 0, {})
        bucket = self._broker.archive.bucket
        if request.only_url:
            return rpc.DescribePointsResponse(bucket.url, 0, {})
        policy = await read_policy(bucket)
        marks = await read_marks(bucket)
        keep_ms = policy.keep_ms or cut_retention.KEPT_MS
        return rpc.DescribePointsResponse(bucket.url, keep_ms, {mark.name: mark.cut for mark in marks})

    async def _take_cut(self, request: rpc.TakeCutRequest) -> rpc.TakeCutResponse:
        _, cut_maker = self._check_supported()
        term = self._broker.metadata.replica.node.term
        attempt = cut_maker.attempt
        ticket_term, ticket_attempt = request.ticket
        if ticket_term == term:
            # The client is repeating its request, so keep waiting for the same cut.
            attempt = min(attempt, ticket_attempt)
        ticket = term, attempt

        cut = await cut_maker.take_cut(attempt, CUT_WAIT_S)
        if cut is None:
            return rpc.TakeCutResponse(0, [], ticket, cut_maker.last_failure)
        topics = ((self._broker.image.topic_by_id(topic_id), index) for topic_id, index in cut.left_out)
        left_out = [f"{topic.name}[{index}]" for topic, index in topics if topic is not None]
        return rpc.TakeCutResponse(cut.number, left_out, ticket, "")

    async def _name_point(self, request: rpc.MarkPointRequest) -> rpc.MarkPointResponse:
        """Give a restore point a name, which keeps it from expiring for some time.

        The name is stored as a *mark* in the archive, and the point itself as a *cut* (a cluster snapshot).
        Naming the same point again replaces its mark.
        """
        check_name(request.name)
        if request.keep_ms is not None:
            _check_duration(request.keep_ms, 1000)

        async with self._lock_archive_for_change() as bucket:
            policy = await read_policy_or_default(bucket)
            marks = await read_marks(bucket)
            same_name_marks = [mark for mark in marks if mark.name == request.name]
            if same_name_marks and same_name_marks[-1].cut != request.cut:
                raise ConfigError(
                    f"the name {request.name!r} already belongs to restore point {same_name_marks[-1].cut}",
                    hint="choose another name, or remove this one with "
                    f"{shell_command('raftlog archive unmark', cluster=UNKNOWN_CLUSTER)}",
                )
            if len(marks) >= MARKS_MAX and not same_name_marks:
                raise ConfigError(f"an archive can have {MARKS_MAX:,} named points: unmark some first")

            cut = await _read_restore_point(bucket, request.cut, policy)
            keep_ms = request.keep_ms or policy.mark_kept_ms
            mark = await write_mark_for(bucket, request.name, cut.number, self._broker.wall_ms(), keep_ms)
            await remove_marks(bucket, (old_mark for old_mark in same_name_marks if old_mark != mark))
        return rpc.MarkPointResponse(cut.contents_ms or cut.wall_ms, mark.expires_ms)

    async def _unmark(self, request: rpc.UnmarkPointRequest) -> Empty:
        async with self._lock_archive_for_change() as bucket:
            marks = await read_marks(bucket)
            await remove_marks(bucket, [mark for mark in marks if mark.name == request.name])
        return Empty()

    async def _keep(self, request: rpc.KeepPointsRequest) -> Empty:
        _check_duration(request.keep_ms, cut_retention.KEPT_MS)
        keep_ms = 0 if request.keep_ms == cut_retention.KEPT_MS else request.keep_ms
        async with self._lock_archive_for_change() as bucket:
            policy = await read_policy_or_default(bucket)
            await write_policy(bucket, replace(policy, keep_ms=keep_ms))
        return Empty()

    async def _expire(self, request: rpc.ExpirePointsRequest) -> Empty:
        async with self._lock_archive_for_change() as bucket:
            policy = await read_policy(bucket)
            newest = await newest_cut(bucket)

            # The request expires all cluster snapshots from before a given time. Limit that time to the time
            # of the newest snapshot, so that the newest snapshot and all future snapshots are kept.
            before_ms = min(request.before_ms, 0 if newest is None else newest.wall_ms)

            # A policy that release 1.3 wrote has a time limit but no cut number. Convert that limit too.
            limit_ms = max(request.before_ms, 0 if policy.expired_below else policy.expired_before_ms)
            below = max(await first_cut_since(bucket, limit_ms), policy.expired_below)
            self._check_no_restore_needs(below)

            before_ms = max(before_ms, policy.expired_before_ms)
            await write_policy(bucket, replace(policy, expired_before_ms=before_ms, expired_below=below))
            marks = await read_marks(bucket)
            await remove_marks(bucket, [mark for mark in marks if mark.cut < below])
        return Empty()

    def _check_no_restore_needs(self, below: int) -> None:
        """Raise ConfigError if an unfinished restore needs a restore point with a number lower than
        ``below``.

        Such a restore point must not be expired, because it may have the only copy of a pipeline's state.
        """
        for restore in self._broker.image.restores.values():
            if not restore.is_complete and restore.cut < below:
                raise ConfigError(
                    f"no point was given up, because an unfinished restore needs restore point {restore.cut}",
                    hint=f"finish it with {restore.command}, or delete its topics",
                )


async def _read_restore_point(bucket: Bucket, number: int, policy: Policy) -> Cut:
    """Return the cut with this number, or raise DataNotFound if it cannot be restored from."""
    cut = None
    with suppress(FileNotFoundError):
        cut = await read_cut(bucket, cut_name(number))
    # A cut is no restore point if it has no archived log files (tails), or if an administrator has
    # expired it.
    if cut is None or not cut.tails or policy.has_given_up(cut.number, cut.wall_ms):
        raise DataNotFound(
            f"the archive {bucket.url} has no restore point {number}",
            path=bucket.url,
            hint=f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)} lists the points",
        )
    return cut


def _check_duration(keep_ms: int, min_ms: int) -> None:
    if not min_ms <= keep_ms <= KEEP_MS_MAX:
        shortest, longest, given = (format_duration(ms / 1000) for ms in (min_ms, KEEP_MS_MAX, keep_ms))
        raise ConfigError(f"the time to keep a point must be from {shortest} to {longest}, got {given}")
