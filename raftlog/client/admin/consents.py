"""Gives up records that cannot be read, with the consent of a user."""

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from raftlog.archive.bucket import Bucket
from raftlog.archive.point import Point
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods
from raftlog.client.admin.pending_losses import PendingLoss
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import check_timeout
from raftlog.errors import ConfigError, DamagedData, RaftlogError
from raftlog.model.consents import ACCEPTED, POWER, KnownLoss
from raftlog.model.runs import Runs
from raftlog.net.rpc_losses import AcceptLossesRequest
from raftlog.net.rpc_points import DescribePointsRequest


class ConsentMethods(ClusterMethods):
    """The method with which an administrator accepts a loss."""

    async def accept_loss(
        self,
        topic: str | None = None,
        *,
        only: Sequence[PendingLoss] | None = None,
        dry_run: bool = False,
        timeout: float = CALL_TIMEOUT_S,
    ) -> list[PendingLoss]:
        """Give up the unreadable or lost records that the health check reports now, and no others.

        Within seconds, consumers skip the records, and raftlog may then delete them. The consent lapses for
        any record that becomes readable first. The health check reports each range until you acknowledge it.
        After a power failure, the partition continues with its remaining records within half a minute.

        Args:
            topic: The topic's name, or None for all topics.
            only: The result of a dry run. Any loss that has appeared or grown since then is left alone.
            dry_run: Only return the losses, and say which restore point has the records of each. This
                process needs access to the archive's store for that.
            timeout: The timeout in seconds.

        Returns:
            The losses that were accepted, or that would be. The list is empty if there are none.

        Raises:
            UnknownTopic, ConfigError: Nothing was accepted.
            PermissionDenied: The user may not alter the cluster.
            ConnectionLost, RequestTimeout: The losses may have been accepted.
        """
        check_timeout(timeout)
        if only is not None and not _is_list_of_losses(only):
            raise ConfigError(f"only must be the list that a dry run has returned, got {only!r}")

        cluster = self._cluster
        losses = await _list_pending_losses(cluster, topic, timeout)
        if only is not None:
            # Keep only the losses that lie within one that the user has seen in the dry run.
            losses = [loss for loss in losses if any(_includes(shown, loss) for shown in only)]

        if dry_run:
            return await _with_restore_points(cluster, losses, timeout)
        if losses:
            request = AcceptLossesRequest([_consent_to(loss) for loss in losses])
            await cluster.call_leader(cluster.metadata_view, request, timeout=timeout)
        return losses


async def _list_pending_losses(
    cluster: ClusterClient, topic: str | None, timeout: float
) -> list[PendingLoss]:
    """Return the losses that wait for a consent in one topic, or in all topics if ``topic`` is None."""
    admin = Admin(cluster)
    described, topics = await admin.survey(timeout)
    topics = [each for each in (*topics, *described.internal) if topic in (None, each.name)]
    if topic is not None and not topics:
        await admin.describe_topic(topic)  # This raises the usual error for a missing or hidden topic.

    return [loss for chosen in topics for part in chosen.partitions for loss in part.pending_losses]


def _includes(shown: PendingLoss, current: PendingLoss) -> bool:
    """Return whether a user who has agreed to the loss ``shown`` has thereby agreed to ``current``."""
    if (shown.topic_id, shown.partition, shown.term) != (current.topic_id, current.partition, current.term):
        return False
    # A loss from a power failure has no end offset, so there are no ranges to compare.
    if shown.end_offset is None or current.end_offset is None:
        is_within = shown.cause == current.cause
    else:
        is_within = shown.start_offset <= current.start_offset and current.end_offset <= shown.end_offset
    return is_within and set(current.brokers) <= set(shown.brokers)


def _is_list_of_losses(value: object) -> bool:
    return isinstance(value, Sequence) and all(isinstance(loss, PendingLoss) for loss in value)


def _consent_to(loss: PendingLoss) -> KnownLoss:
    topic_id = bytes.fromhex(loss.topic_id)
    if loss.end_offset is None:
        return KnownLoss(topic_id, loss.partition, POWER, loss.start_offset, term=loss.term)
    return KnownLoss(
        topic_id, loss.partition, ACCEPTED, start=loss.start_offset, end=loss.end_offset, brokers=loss.brokers
    )


async def _with_restore_points(
    cluster: ClusterClient, losses: list[PendingLoss], timeout: float
) -> list[PendingLoss]:
    """Return the losses, each with a restore point that has its records, if there is one."""
    from raftlog.archive.points import list_points

    if not losses:
        return []
    try:
        request = DescribePointsRequest(only_url=True)
        settings, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=timeout)
        if not settings.archive:
            return losses

        bucket = cluster.open_bucket(settings.archive)
        points = {name: await list_points(bucket, name) for name in {loss.topic for loss in losses}}
        return [
            replace(loss, restore_point=await _find_point(bucket, points[loss.topic], loss))
            for loss in losses
        ]
    except RaftlogError as error:
        return [replace(loss, archive_error=str(error)) for loss in losses]


async def _find_point(bucket: Bucket, points: Sequence[Point], loss: PendingLoss) -> int | None:
    """Return the number of a restore point that has the records of a loss, or None.

    Of the points that reach beyond the loss, the newest is the most useful. If it lacks the records, it was
    taken after the damage, and the oldest is the most likely to have them.
    """
    start = loss.start_offset
    # A loss from a power failure has no end, so look for its first record.
    end = loss.end_offset or start + 1
    reaching = [
        point.cut
        for point in points
        if point.topic_id == loss.topic_id
        and not point.is_abandoned
        and loss.partition < len(point.end_offsets)
        and point.end_offsets[loss.partition] >= end
    ]
    if not reaching:
        return None

    newest_then_oldest = dict.fromkeys([reaching[-1], reaching[0]])
    for number in newest_then_oldest:
        with suppress(DamagedData):
            if await _point_has_records(bucket, number, loss, end):
                return number
    return None


async def _point_has_records(bucket: Bucket, number: int, loss: PendingLoss, end: int) -> bool:
    """Return whether restore point ``number`` has the records from the start of the loss up to ``end``.

    Raises:
        DamagedData: The point lists the records, but they cannot be read.
    """
    from raftlog.archive.points import resolve_point
    from raftlog.archive.records import read_batches
    from raftlog.archive.topics import ArchivedTopics

    start = loss.start_offset
    # The 0 stands for the current time, which is not needed to find a cut by its number.
    _, cut = await resolve_point(bucket, number, 0)
    topics = await ArchivedTopics.read(bucket, cut)
    stored = await topics.partition(topics.topic(loss.topic), loss.partition, "read_uncommitted")
    lost = Runs((volume.base_offset, volume.end_offset) for volume in stored.volumes if volume.is_lost)
    if stored.start > start or lost.overlaps(start, end):
        return False

    # Read the records, because the point may refer to the very object that is damaged.
    async for _ in read_batches(bucket, stored, start, end):
        pass
    return True
