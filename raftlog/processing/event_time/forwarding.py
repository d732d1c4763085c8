"""Decides when a stage sends its watermarks to the next stage, and what it sends. This module does no I/O.

Every partition of the next stage receives and stores what is sent. With one entry for each partition, that
would cost the square of their number. A worker therefore sends one *summary* for all its partitions, which
lets the next stage advance exactly as far as the separate entries would.
"""

from collections.abc import Collection, Mapping
from typing import Final

from raftlog.client.work.work import Work
from raftlog.model.stateful import FOREVER
from raftlog.processing.event_time.clock import highest
from raftlog.processing.event_time.idleness import SilenceBound
from raftlog.processing.event_time.partition import PartitionState, Promise
from raftlog.processing.stored_state.layout import Forwarded, Summary

FORWARD_S: Final = 1.0
"""The interval at which a worker sends watermarks to the next stage. Urgent changes, such as the end of
idleness or the progress of a replay, are sent at once. A paced stage with few partitions also sends them with
its records whenever they may close a window.
"""


def may_rest(work: Work, parts: Collection[PartitionState], partitions: int) -> bool:
    """Return whether a worker may stop forwarding its checks once its watermarks have reached their bounds.

    The next stage needs those checks as long as records may reach it from elsewhere. The worker must
    therefore own all ``partitions`` of its stage, they must all be idle, and no other stage may read a topic
    of the user's.
    """
    if work.silence_bound is None or len(parts) < partitions or not all(part.is_idle for part in parts):
        return False
    others = {name for stage in work.stages if stage.group != work.group for name in stage.source}
    return others <= set(work.internal_topics)


class Forwarder:
    """Chooses the watermarks that one worker's transactions send to the next stage.

    Args:
        parts: the worker's partitions, by index.
    """

    def __init__(self, work: Work, parts: Mapping[int, PartitionState]) -> None:
        self._work = work
        self._parts = parts
        self._forward_at = 0.0
        self._summarised: set[int] = set()
        """The partitions for which the last committed summary stands."""

    def unsent(self, partitions: int) -> dict[PartitionState, Promise]:
        """Return the promises to send, if anything has changed since the last ones were sent. The stage has
        this many partitions in total.
        """
        if (time := self._work.config.event_time) is None or not time.forward:
            return {}

        promises = {part: part.promise() for part in self._parts.values()}
        if may_rest(self._work, promises, partitions) and _have_one_watermark(promises):
            return {}
        has_changed = any(promise != part.forwarded for part, promise in promises.items())
        # The last summary may have the low watermark of a partition that has since moved to another worker.
        # Unless it is replaced, the next stage keeps that watermark for the partitions that have stayed.
        has_assignment_changed = self._summarised != self._parts.keys()
        return promises if has_changed or has_assignment_changed else {}

    def is_due(self, promises: Mapping[PartitionState, Promise], now: float) -> bool:
        """Return whether the next transaction should send these promises."""
        return now >= self._forward_at or any(
            part.must_forward_now(promise) for part, promise in promises.items()
        )

    def may_close_window(self, promises: Mapping[PartitionState, Promise]) -> bool:
        """Return False if every watermark is known to be in the same tumbling window as when it was sent."""
        if self._work.silence_bound is None:
            return True
        windows = SilenceBound(*self._work.silence_bound)
        if windows.zone is not None or windows.hold_ms:
            return True
        for part, promise in promises.items():
            sent = part.forwarded
            # The next stage may be waiting for the confirmation that an idle partition is still empty.
            if sent is None or sent.idle_limit is not None or promise.idle_limit is not None:
                return True
            if promise.limit >= windows(sent.limit):
                return True
        return False

    def message(self, promises: Mapping[PartitionState, Promise], partitions: int) -> Forwarded:
        """Return the watermark message that sends these promises to the next stage.

        A *promise* is the time before which a partition will have no more outputs, and whether the partition
        is idle. This stage has ``partitions`` partitions in total.
        """
        by_index = {part.index: promise for part, promise in promises.items()}
        index, promise = next(iter(by_index.items()))
        summaries = {}
        if len(by_index) > 1:
            # To keep the message small, send one entry with the lowest values of all these partitions. The
            # entry is listed under the index of the slowest one, and its *summary* says which partitions it
            # stands for.
            index, promise = _lowest_of(by_index)
            summaries[index] = _summary_of(by_index)

        return Forwarded(
            partitions,
            watermarks={index: promise.watermark},
            idle={} if promise.idle_limit is None else {index: promise.idle_limit},
            ended=[index] if promise.has_ended else [],
            source="+".join(self._work.source),
            group=self._work.group,
            checked={index: promise.checked_ms} if promise.checked_ms < FOREVER else {},
            idle_after_ms=max(part.idle_after_ms for part in promises),
            summaries=summaries,
            topic_id=next(iter(promises)).inputs[0].topic_id,
        )

    def note_committed(self, promises: Mapping[PartitionState, Promise], now: float) -> None:
        """Note that a transaction has sent these promises."""
        for part, promise in promises.items():
            part.forwarded = promise
        self._summarised = {part.index for part in promises}
        self._forward_at = now + FORWARD_S


def _have_one_watermark(promises: Mapping[PartitionState, Promise]) -> bool:
    """Return whether all partitions have the same watermark, and the next stage has received it.

    That stage then has no idle partition to pass, so it needs no further check, even after a restart.
    """
    both = [*promises.values(), *(part.forwarded for part in promises)]
    return len({promise and (promise.watermark, promise.has_ended) for promise in both}) == 1


def _summary_of(promises: Mapping[int, Promise]) -> Summary:
    """Return the summary that lists these partitions as a bit mask, and has their highest watermark."""
    mask = sum(1 << index for index in promises)
    return Summary(f"{mask:x}", highest(promise.watermark for promise in promises.values()))


def _lowest_of(promises: Mapping[int, Promise]) -> tuple[int, Promise]:
    """Return the partition that holds the next stage back most, and a promise that all partitions keep."""
    index = min(promises, key=lambda candidate: promises[candidate].limit)
    marks = [promise.watermark for promise in promises.values() if promise.watermark is not None]
    # The result has a watermark only if every partition has one.
    mark = min(marks) if len(marks) == len(promises) else None
    limit = promises[index].limit
    return index, Promise(
        watermark=mark,
        idle_limit=None if limit == mark else limit,
        has_ended=all(promise.has_ended or promise.watermark == FOREVER for promise in promises.values()),
        checked_ms=min(promise.checked_ms for promise in promises.values()),
    )
