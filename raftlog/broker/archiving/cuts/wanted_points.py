"""Takes a restore point before a destructive request, such as deleting a topic. This code runs on the leader
of the metadata group.

Before a topic is deleted, it is *closed*: its brokers reject new records, so that the restore point has every
record that was acknowledged. Brokers keep a topic closed for only a few seconds, so this module repeats its
request to close the topic. If the deletion fails or this broker dies, the topic reopens by itself.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftlog.archive import cut_retention
from raftlog.broker.archiving.cuts.cut_maker import CutMaker, RestorePointRequest
from raftlog.broker.hosting.deleted_topics import CLOSED_S
from raftlog.broker.hosting.host import CutMakerHost
from raftlog.errors import NoRestorePoint, RaftlogError
from raftlog.net.rpc_points import CloseTopicRequest, CloseTopicResponse, SavePointRequest
from raftlog.state.image import Topic

_RENEWAL_S: Final = CLOSED_S / 4
_POLL_S: Final = 0.02
_TRANSACTION_WAIT_S: Final = 1.0
"""How long the deletion of a topic waits for open transactions to end."""
_OTHER_PARTITIONS_S: Final = 0.1
"""An operation such as deleting a topic's old records arrives as one request for each partition. The restore
point is delayed by this many seconds, so that all of these requests can arrive and share it.
"""


class WantedPoints:
    """Takes a restore point when a broker asks for one before a destructive request (SavePointRequest)."""

    def __init__(self, host: CutMakerHost) -> None:
        self._host = host
        self._trims: dict[bytes, RestorePointRequest] = {}
        """For each topic whose old records were deleted within the last hour, the restore point that was
        taken before the deletion. The keys are topic ids.
        """
        self._gathering: dict[str, RestorePointRequest] = {}
        """The restore points that are briefly delayed, so that requests for other partitions can share them.
        Each key describes the destructive action, such as "deleting records of topic 'orders'".
        """

    async def save(self, maker: CutMaker, request: SavePointRequest) -> None:
        """Take a restore point for this request, and wait until the point is in the archive.

        Raises:
            NoRestorePoint: No restore point was saved in time, or the point may lack records of the request's
                topic. If the error's ``is_repeated_trim`` is set, nothing has failed: repeated deletions of a
                topic's old records get only one restore point an hour.
        """
        now_s = asyncio.get_running_loop().time()
        topic = self._host.image.topic_by_id(request.topic_id)
        wait_s = request.wait_ms / 1000
        # After half of the time, the cut (cluster snapshot) stops waiting for unavailable partitions and
        # leaves them out.
        wanted = RestorePointRequest(
            request.action, omit_unavailable_from_s=now_s + wait_s / 2, deadline_s=now_s + wait_s
        )

        # The deletion of a topic must close the topic for writes first.
        topic_to_close = topic if request.closes else None
        if topic_to_close is not None:
            wanted = await self._save_with_writes_blocked(maker, wanted, topic_to_close)
        else:
            # One destructive operation may arrive as several requests, one for each partition, and those
            # share a restore point. For a trim, the sleep gives the other requests time to arrive.
            is_trim = request.is_hourly  # A trim is the deletion of a topic's old records.
            if is_trim:
                wanted = self._share_with_other_trims(request.topic_id, wanted, now_s)
                await asyncio.sleep(_OTHER_PARTITIONS_S)
            else:
                wanted = await self._share_with_other_partitions(wanted)
            await maker.take_point(wanted, now_s + wait_s)

        # ``take_point`` does not raise on a timeout. It sets ``wanted.cut`` only if the point was saved in
        # time.
        if wanted.cut is None:
            # No new restore point was saved, so keep the newest existing one as a fallback.
            maker.keep_newest_cut()
            raise NoRestorePoint(maker.last_failure or "the upload to the archive has not finished")
        if topic is None:
            return

        # The point exists, but protects the topic only if it has all of the topic's records. It may lack some
        # if it has left out a partition, or if the topic was not known to reject writes when it was taken.
        for topic_id, index in wanted.cut.left_out:
            if topic_id == topic.topic_id:
                raise NoRestorePoint(f"partition {index} of topic {topic.name!r} is unavailable")
        if request.closes and not wanted.closed_topic_id:
            raise NoRestorePoint(
                f"not all brokers have confirmed that they reject records for {topic.name!r}"
            )

    async def _share_with_other_partitions(self, wanted: RestorePointRequest) -> RestorePointRequest:
        """Return a restore point that is shared by concurrent requests for the same action on different
        partitions.

        Without sharing, the later requests would get a second restore point with the same description as the
        first. That second point would lack the records that the first request has already deleted.
        """
        shared = self._gathering.setdefault(wanted.action, wanted)
        try:
            await asyncio.sleep(_OTHER_PARTITIONS_S)
        finally:
            if shared is wanted:
                del self._gathering[wanted.action]
        return shared

    def _share_with_other_trims(
        self, topic_id: bytes, wanted: RestorePointRequest, now_s: float
    ) -> RestorePointRequest:
        """Return the restore point to wait for before deleting (trimming) this topic's old records.

        If another trim of the topic is already waiting for a restore point, the two share that point. If not,
        the result is ``wanted``.

        Raises:
            NoRestorePoint: A trim of this topic has already taken a restore point within the last hour.
        """
        hour_s = cut_retention.KEPT_MS / 1000
        self._trims = {
            key: point
            for key, point in self._trims.items()
            if now_s < point.deadline_s + (hour_s if point.cut else 0)
        }
        shared = self._trims.setdefault(topic_id, wanted)
        if shared.cut is not None:
            raise NoRestorePoint(
                "repeated trims take one restore point an hour, and the last was point "
                f"{shared.cut.number} of {shared.cut.time}",
                is_repeated_trim=True,
            )
        return shared

    async def _save_with_writes_blocked(
        self, maker: CutMaker, wanted: RestorePointRequest, topic: Topic
    ) -> RestorePointRequest:
        """Block writes to a topic, and take a restore point that has all its records.

        The topic's end offsets are read before and after the point is taken, and the point counts only if
        they are the same. They are None while some partition has not reported a final end offset. The result
        is ``wanted``, or the request that has replaced it. Its ``cut`` is None if no point was saved in time.
        """
        clock = asyncio.get_running_loop().time
        ends = await self._close_and_wait_for_ends(topic, wanted.omit_unavailable_from_s)

        # Brokers reopen the topic after a few seconds, so wait for the point in short steps, and close the
        # topic again after each.
        while wanted.cut is None and clock() < wanted.deadline_s:
            # ``closed_topic_id`` labels the restore point as having all records of the topic with this id. It
            # stays empty while the topic may still grow.
            wanted.closed_topic_id = b"" if ends is None else topic.topic_id
            await maker.take_point(wanted, min(clock() + _RENEWAL_S, wanted.deadline_s))
            previous_ends = ends
            ends, _ = await self._block_writes(topic)
            if self._host.image.topic_by_id(topic.topic_id) is None:
                break  # A concurrent request has deleted the topic.
            # The topic's end offsets have changed while the restore point was being taken, so the point may
            # lack the newest records. Request another point. This can happen when a transaction ends, or when
            # a newly elected leader has not blocked writes yet.
            if ends != previous_ends:
                # ``maker`` keeps the old request until its deadline, and would label later cuts from it too.
                wanted.closed_topic_id = b""
                wanted = RestorePointRequest(wanted.action, wanted.omit_unavailable_from_s, wanted.deadline_s)

        if wanted.cut is None:
            # No restore point was taken in time, and the brokers may soon accept writes to the topic again.
            # Clear ``closed_topic_id``, or a cluster snapshot that finishes late would be labelled as having
            # all of the topic's records.
            wanted.closed_topic_id = b""
        # The topic will reject writes for a few more seconds, so any other cluster snapshot that begins in
        # that time also has all of the topic's records. Keep ``wanted`` active until then, so that such a
        # snapshot is labelled as having them.
        wanted.deadline_s = clock() + CLOSED_S - _RENEWAL_S
        return wanted

    async def _close_and_wait_for_ends(self, topic: Topic, deadline_s: float) -> dict[int, int] | None:
        """Block writes to a topic, and wait until it has stopped growing and, briefly, for open
        transactions to end.

        Returns:
            The final end offset of each partition, or None if some partition may still grow.
        """
        clock = asyncio.get_running_loop().time
        transactions_deadline_s = min(clock() + _TRANSACTION_WAIT_S, deadline_s)
        while True:
            ends, has_transactions = await self._block_writes(topic)
            should_wait = (ends is None and clock() < deadline_s) or (
                has_transactions and clock() < transactions_deadline_s
            )
            if not should_wait:
                return ends
            await asyncio.sleep(_POLL_S)

    async def _block_writes(self, topic: Topic) -> tuple[dict[int, int] | None, bool]:
        """Make the brokers reject writes to a topic for the next few seconds.

        Returns:
            A pair. The first item has the final end offset of each partition, or is None if some partition's
            end offset is not final yet. The second item says whether the topic has an open transaction.
        """
        host = self._host
        responses: list[CloseTopicResponse] = []

        async def close(broker_id: int) -> None:
            with suppress(RaftlogError):
                request = CloseTopicRequest(topic.topic_id)
                responses.append(await host.router.send_to_broker(broker_id, request, timeout=_RENEWAL_S))

        brokers = {broker_id for partition in topic.partitions for _, broker_id in partition.members}
        await asyncio.gather(*map(close, sorted(brokers & host.alive_brokers())))
        ends = dict(sorted(end for response in responses for end in response.ends.items()))
        is_complete = len(ends) == len(topic.partitions)
        has_transactions = any(response.has_transactions for response in responses)
        return (ends if is_complete else None), has_transactions
