"""Lists an archive's restore points, and finds the cut (cluster snapshot) for a given name, number or time.

These functions only read, so they work whether the cluster is running or stopped. All of them raise
ArchiveUnavailable or ArchiveRefused if a request to the store fails, and DataNotFound if the archive has no
cluster.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from raftlog.archive import cut_retention
from raftlog.archive.bucket import Bucket
from raftlog.archive.cut_survey import CutSurvey
from raftlog.archive.cut_times import clocks_agree, corrected_times
from raftlog.archive.cuts import CLEAN_STOP, TAKEOVER, Cut, cut_name, cut_number, list_cuts, read_cut
from raftlog.archive.point import Point, PointName
from raftlog.archive.point_expiry import CutSummary, point_expiries, with_store_times
from raftlog.archive.point_settings import (
    BEFORE_RESTORE,
    Mark,
    Policy,
    is_name,
    read_marks,
    read_policy_or_default,
    write_mark_for,
)
from raftlog.errors import ConfigError, DamagedData, DataNotFound
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command
from raftlog.util.times import format_time, parse_past_time

__all__ = [
    "Point",
    "PointName",
    "first_cut_since",
    "last_cuts_with",
    "last_point_with",
    "last_saved_cut",
    "list_points",
    "mark_before_restore",
    "resolve_point",
]

_CONCURRENT_READS: Final = 32
_STATES: Final = {CLEAN_STOP: "stopped", TAKEOVER: "started"}


async def list_points(
    bucket: Bucket, topic: str | None = None, progress: Callable[[str], None] = lambda _: None
) -> list[Point]:
    """Return the archive's cuts (cluster snapshots), oldest first.

    Args:
        topic: Return only the cuts that have a topic of this name, together with the topic's id and end
            offsets. If a cut is so damaged that its topics are unknown, it is included with the state
            "damaged".
        progress: Called with a description of how many cuts have been read.
    """
    catalogue = await _Catalogue.read(bucket)
    points = []
    summaries = []
    async for number, cut in catalogue.walk(catalogue.numbers):
        if cut is None:
            points.append(Point(number, 0, "damaged", catalogue.names_of(number)))
            continue
        summaries.append(CutSummary.of(cut))
        progress(f"{len(summaries)} of {len(catalogue.numbers)} restore points")
        if catalogue.is_restore_point(cut) and (point := await catalogue.describe(cut, topic)):
            points.append(point)

    # Also list the points whose names have not expired, but whose cuts are gone.
    points += [Point(number, 0, "damaged", catalogue.names_of(number)) for number in catalogue.lost_numbers()]
    points.sort(key=lambda point: point.cut)
    expiries = catalogue.expiries(summaries)
    return [replace(point, expires_ms=expiries.get(point.cut, 0)) for point in points]


async def resolve_point(bucket: Bucket, point: PointName, now_ms: int) -> tuple[Point, Cut]:
    """Find the cut (cluster snapshot) with this name or number, or the newest cut at or before this time.

    Raises:
        ConfigError: ``point`` is not a valid name, number or time.
        DataNotFound: The archive has no such point.
        DamagedData: The cut with this name or number is damaged.
    """
    if isinstance(point, bool) or not isinstance(point, str | int | datetime):
        raise ConfigError(f"a point must be a name, a number or a time, got {point!r}")
    if isinstance(point, str) and re.fullmatch("[0-9]{1,19}", point := point.strip()):
        point = int(point)

    catalogue = await _Catalogue.read(bucket, now_ms)
    # For a time, the result says how it was understood, because the user may have given a relative one.
    understood = ""
    if isinstance(point, int):
        cut = await catalogue.by_number(point)
    elif isinstance(point, str) and is_name(point):
        cut = await catalogue.by_number(await catalogue.number_of(point))
    else:
        time_ms = parse_past_time(point, now_ms)
        cut = await catalogue.by_time(time_ms)
        understood = format_time(time_ms)
    return replace(await catalogue.describe_one(cut), understood=understood), cut


async def last_point_with(bucket: Bucket, topic: str, *, other_than: bytes = b"") -> tuple[Point, Cut]:
    """Find the newest cut (cluster snapshot) that has a topic of this name.

    Args:
        other_than: Skip the cuts in which the topic has this id.

    Raises:
        DataNotFound: No cut has the topic.
        DamagedData: A newer cut may have had more of the topic, but is damaged or gone.
    """
    catalogue = await _Catalogue.read(bucket)
    # ``is_last`` is False if a later cut also had the topic, but has expired or is damaged.
    async for topic_id, cut, is_last in catalogue.last_cuts_with(topic):
        if topic_id == other_than:
            continue
        point = await catalogue.describe_one(cut, topic)
        if not is_last:
            raise DamagedData(
                f"the last restore point with topic {topic!r} has expired or is damaged. The newest one "
                f"that is left is {point}, which lacks any later records",
                path=bucket.url,
                position=0,
                hint=f"to restore that, name the point {cut.number} (--from {cut.number})",
            )
        return point, cut
    raise catalogue.not_found(f"no point with a topic {topic!r}{await catalogue.describe_oldest()}")


async def last_cuts_with(bucket: Bucket, topic: str, first: int) -> dict[bytes, Cut]:
    """Return the last cut (cluster snapshot) of each topic that has had this name, by topic id, oldest first.

    A name can belong to several topic ids over time, if the topic is deleted and recreated. Only the cuts
    from number ``first`` on are searched.
    """
    catalogue = await _Catalogue.read(bucket)
    newest_first = [(topic_id, cut) async for topic_id, cut, _ in catalogue.last_cuts_with(topic, first)]
    return dict(reversed(newest_first))


async def first_cut_since(bucket: Bucket, time_ms: int) -> int:
    """Return the lowest snapshot number that lies after all cluster snapshots from before ``time_ms``.

    If all snapshots are from before that time, return the number of the newest snapshot.
    """
    catalogue = await _Catalogue.read(bucket)
    earlier = await catalogue.numbers_until(time_ms - 1)
    return min(max(earlier, default=0) + 1, catalogue.numbers[-1])


async def mark_before_restore(bucket: Bucket, now_ms: int) -> None:
    """Give the newest cluster snapshot the name "before-restore-N", so that the upcoming restore can be
    undone.

    Call this function after taking ownership of the archive, and before any broker starts.
    """
    catalogue = await _Catalogue.read(bucket)
    if cut := await catalogue.last_saved():
        name = f"{BEFORE_RESTORE}-{cut.number}"
        await write_mark_for(bucket, name, cut.number, now_ms, catalogue.policy.mark_kept_ms)


async def last_saved_cut(bucket: Bucket) -> Cut | None:
    """Return the newest undamaged cluster snapshot, or None if there is none. Snapshots that only record a
    start of the cluster are skipped.
    """
    catalogue = await _Catalogue.read(bucket)
    return await catalogue.last_saved()


class _Catalogue:
    """An index of an archive's cuts (cluster snapshots), with their names and retention policy. The cuts
    themselves are read on demand.
    """

    def __init__(
        self, bucket: Bucket, stored_ms: dict[int, int], policy: Policy, marks: list[Mark], now_ms: int | None
    ) -> None:
        self.numbers = list(stored_ms)
        self._stored_ms = stored_ms
        self._now_ms = now_ms
        self._times: dict[int, int] = {}
        self.policy = policy
        self.survey = CutSurvey(bucket)
        self._bucket = bucket
        self._marks = marks
        self._names: dict[int, set[str]] = {}
        for mark in marks:
            self._names.setdefault(mark.cut, set()).add(mark.name)
        self._newest: Cut | None = None

    @classmethod
    async def read(cls, bucket: Bucket, now_ms: int | None = None) -> _Catalogue:
        stored_ms = {cut_number(item.name): item.modified_ms for item in await list_cuts(bucket)}
        if not stored_ms:
            raise DataNotFound(
                f"there is no cluster in the archive {bucket.url}",
                path=bucket.url,
                hint="the last folder is the cluster's name, which is not part of the archive's URL",
            )
        policy = await read_policy_or_default(bucket)
        marks = await read_marks(bucket)
        catalogue = cls(bucket, stored_ms, policy, marks, now_ms)
        catalogue._newest = await catalogue._first_readable(catalogue.numbers[::-1])
        return catalogue

    async def walk(self, numbers: Sequence[int]) -> AsyncIterator[tuple[int, Cut | None]]:
        """Read the cuts (cluster snapshots) with these numbers, and yield a (number, cut) pair for each.

        The cut is None if it is damaged. Cuts that no longer exist are skipped.
        """

        async def read(number: int) -> list[tuple[int, Cut | None]]:
            try:
                return [(number, await read_cut(self._bucket, cut_name(number)))]
            except DamagedData:
                return [(number, None)]
            except FileNotFoundError:
                return []

        # Many callers need only the first cluster snapshot. To avoid wasted requests, read a single snapshot
        # at first, and then double the number of concurrent reads in each round.
        start = 0
        count = 1
        while batch := numbers[start : start + count]:
            for results in await asyncio.gather(*map(read, batch)):
                for number, cut in results:
                    yield number, cut
            start += count
            count = min(2 * count, _CONCURRENT_READS)

    async def _first_readable(self, numbers: Sequence[int], *, with_data: bool = False) -> Cut | None:
        for number in numbers:
            with suppress(DamagedData, FileNotFoundError):
                cut = await read_cut(self._bucket, cut_name(number))
                if cut.tails or not with_data:
                    return cut
        return None

    def is_restore_point(self, cut: Cut) -> bool:
        """Return whether users may restore this cluster snapshot: it has data, and no administrator has
        expired it.
        """
        is_given_up = self.policy.has_given_up(cut.number, cut.wall_ms) and cut.number != self.numbers[-1]
        return bool(cut.tails) and not is_given_up

    def names_of(self, number: int) -> tuple[str, ...]:
        return tuple(sorted(self._names.get(number, ())))

    def lost_numbers(self) -> set[int]:
        """Return the numbers of the named restore points that are missing from the archive although their
        names have not expired.
        """
        now_ms = 0 if self._newest is None else self._newest.wall_ms
        marked = {
            mark.cut for mark in self._marks if mark.expires_ms > now_ms and mark.cut < self.numbers[-1]
        }
        return marked.difference(self.numbers)

    def not_found(self, what: str) -> DataNotFound:
        bucket = self._bucket
        return DataNotFound(
            f"the archive {bucket.url} has {what}",
            path=bucket.url,
            hint=f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)} lists the points",
        )

    async def last_saved(self) -> Cut | None:
        async for _, cut in self.walk(self.numbers[::-1]):
            if cut is not None and cut.kind != TAKEOVER:
                return cut
        return None

    async def last_cuts_with(self, topic: str, first: int = 0) -> AsyncIterator[tuple[bytes, Cut, bool]]:
        """Yield a tuple for each topic that has had this name, newest topic first.

        The tuple has the topic's id, the newest available cut (cluster snapshot) that contains the topic, and
        a flag. The flag is True if no later cut ever contained the topic. It is False if a later cut with the
        topic has expired or is damaged.

        An *era* is a series of consecutive cuts during which no topic was deleted. ``cut.era`` is the number
        of the era's first cut, or 0 if an old release has not recorded it.
        """
        checked_era: tuple[str, int] | None = None
        seen: set[bytes] = set()
        # The walk goes from newest to oldest. If it first meets a topic in a cut with one of these numbers,
        # no later cut with that topic has been lost. That holds for the newest cut, for the cut just before a
        # readable one, and for the cut just before a readable one's era.
        last_cut_candidates = {self.numbers[-1]}
        async for _, cut in self.walk([number for number in reversed(self.numbers) if number >= first]):
            if cut is not None:
                last_cut_candidates |= {cut.number - 1, cut.era - 1}
            # Check only the newest restore point of each era, because the older ones cannot contain any
            # additional topic.
            if (
                cut is None
                or not self.is_restore_point(cut)
                or (cut.era and checked_era == (cut.cluster_id, cut.era))
            ):
                continue
            checked_era = cut.cluster_id, cut.era
            await self.survey.visit(cut)
            archived_topic = self.survey.metadata.topics.get(topic)
            if (
                archived_topic is None
                or archived_topic.internal
                or self.survey.metadata.is_restoring(archived_topic.topic_id)
            ):
                continue
            if archived_topic.topic_id not in seen:
                seen.add(archived_topic.topic_id)
                yield archived_topic.topic_id, cut, cut.number in last_cut_candidates

    async def number_of(self, name: str) -> int:
        numbers = {mark.cut for mark in self._marks if mark.name == name}
        if name == BEFORE_RESTORE:
            numbers = {mark.cut for mark in self._marks if mark.name == f"{name}-{mark.cut}"}
            # Each restore of the cluster names the state that it replaces "before-restore-N", and plain
            # "before-restore" selects the highest N. If the newest saved snapshot has such a name, it comes
            # from an interrupted restore, and is the state that the user is trying to leave. Choose it only
            # if there is no other candidate.
            if last := await self.last_saved():
                numbers = numbers - {last.number} or numbers
        if not numbers:
            raise self.not_found(f"no point named {name!r}")
        return max(numbers)

    async def by_number(self, number: int) -> Cut:
        with suppress(FileNotFoundError):
            if number in self.numbers and self.is_restore_point(
                cut := await read_cut(self._bucket, cut_name(number))
            ):
                return cut
        if number in self.lost_numbers():
            name = cut_name(number)
            raise DamagedData(
                f"the point {self.names_of(number)[0]} is lost, because {self._bucket.url}/{name} is gone",
                path=name,
                position=0,
                hint="find out what deletes objects in the archive, such as a lifecycle rule",
            )
        raise self.not_found(f"no restore point {number}")

    def _has_confirmed_time(self, cut: Cut) -> bool:
        return clocks_agree(cut.wall_ms, self._stored_ms[cut.number])

    async def _read_times(self) -> dict[int, int]:
        """Return the corrected time of each cluster snapshot, by number. This reads all snapshots, so it is
        used only if the brokers' clock disagrees with the object store's.
        """
        if not self._times:
            walls = {
                number: cut.wall_ms async for number, cut in self.walk(self.numbers) if cut and cut.tails
            }
            times = corrected_times(
                [*walls.values()], [self._stored_ms[number] for number in walls], self._now_ms
            )
            self._times = dict(zip(walls, times, strict=True))
        return self._times

    async def numbers_until(self, time_ms: int) -> list[int]:
        """Return the numbers of the cuts (cluster snapshots) at or before a time, newest first."""
        # Do a binary search on the time at which each cluster snapshot was taken. This also works for a
        # snapshot that a restore has filled with older data, because that data was the cluster's current
        # state at that time.
        low = 0
        high = len(self.numbers)
        while low < high:
            middle = (low + high) // 2
            cut = await self._first_readable(self.numbers[middle:high], with_data=True)
            if cut is not None and not self._has_confirmed_time(cut):
                # The broker's clock may have been wrong, so the times need not be in order. Read them all.
                times = sorted((at, number) for number, at in (await self._read_times()).items())
                return [number for at, number in reversed(times) if at <= time_ms]
            if cut is not None and cut.wall_ms <= time_ms:
                low = middle + 1
            else:
                high = middle
        return self.numbers[:low][::-1]

    async def by_time(self, time_ms: int) -> Cut:
        async for _, cut in self.walk(await self.numbers_until(time_ms)):
            if cut is not None and self.is_restore_point(cut):
                return cut
        raise self.not_found(f"no point at or before {format_time(time_ms)}{await self.describe_oldest()}")

    async def describe_oldest(self) -> str:
        async for _, cut in self.walk(self.numbers):
            if cut is not None and self.is_restore_point(cut):
                return f": its oldest is restore point {cut.number} of {cut.time}"
        return ""

    def expiries(self, cuts: Sequence[CutSummary]) -> dict[int, int]:
        hour_ms = cut_retention.KEPT_MS
        cuts = with_store_times(cuts, self._stored_ms)
        longer = point_expiries(cuts, self.policy, self._marks, hour_ms)
        return {cut.number: max(cut.time_ms + hour_ms, longer.get(cut.number, 0)) for cut in cuts}

    async def describe_one(self, cut: Cut, topic: str | None = None) -> Point:
        """Return the description of one cut (cluster snapshot) as a restore point.

        The expiry in the result is only a lower bound. Computing the exact expiry would require reading all
        later cuts, and this method reads only the next cut.
        """
        following = await self._first_readable(self.numbers[self.numbers.index(cut.number) + 1 :])
        expiries = self.expiries([CutSummary.of(each) for each in (cut, following) if each is not None])
        point = await self.describe(cut, topic)
        assert point is not None, "the caller has found the topic in this cut"
        return replace(point, expires_ms=expiries[cut.number])

    async def describe(self, cut: Cut, topic: str | None) -> Point | None:
        """Describe a cut (cluster snapshot) without its expiry. Return None if a topic is given and the cut
        lacks it.
        """
        created_ms = cut.wall_ms
        # If the broker's and the store's timestamps disagree, estimate the time from the neighbouring cuts.
        if not self._has_confirmed_time(cut):
            created_ms = (await self._read_times()).get(cut.number, created_ms)

        point = Point(
            cut=cut.number,
            time_ms=cut.contents_ms or created_ms,
            state="left" if cut.moved_to else _STATES.get(cut.kind, "running"),
            names=self.names_of(cut.number),
            is_abandoned=self._newest is not None and self._newest.has_abandoned(cut.number),
            missing=cut.missing,
            created_ms=created_ms,
            precedes=cut.precedes,
        )

        # The cut's metadata is read only if it is needed: to find the topic, or to name the partitions that
        # were left out because they had no leader.
        if topic is None and not cut.left_out:
            return point
        try:
            await self.survey.visit(cut)
            point = replace(point, left_out=self._name_left_out_partitions(cut))
            if topic is None:
                return point
            archived_topic = self.survey.metadata.topics.get(topic)
            if archived_topic is None or archived_topic.internal:
                return None
            ends = await self.survey.end_offsets(archived_topic)
        except DamagedData as error:
            return replace(point, state="damaged", missing=(*cut.missing, error.message))
        return replace(point, topic_id=archived_topic.topic_id.hex(), end_offsets=ends)

    def _name_left_out_partitions(self, cut: Cut) -> tuple[str, ...]:
        """Name the partitions that the cut lacks. The survey must just have visited this cut."""
        names = {topic.topic_id: topic.name for topic in self.survey.metadata.topics.values()}
        return tuple(f"{names.get(topic_id, topic_id.hex())}[{index}]" for topic_id, index in cut.left_out)
