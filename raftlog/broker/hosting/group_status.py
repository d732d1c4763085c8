"""Works out the status of the groups that a broker coordinates: what reads for them, and for how long their
unread records have waited.

A group is *stalled* in a partition for the shortest of three times:

- the age of its oldest unread record, so that a quiet topic does not count;
- the time since its offset last moved, so that a group which works through an old backlog does not count;
- the time since its readers started or were lost, so that a nightly job does not count when it starts.

Nothing runs in the background. The status is computed when a client or the metrics ask for it. There may be
thousands of groups, so they are visited in turns (``util/turns.py``).
"""

import asyncio
import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, TypeAlias
from weakref import WeakKeyDictionary

import msgspec

from raftlog.broker.coordinators.cluster_host import ClusterHost
from raftlog.broker.coordinators.consumer_protocol import subscribed_topics
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.worker_reports import Processor, WorkerReports
from raftlog.broker.hosting.dead_letter_topics import CustomDeadLetterTopics, dead_letter_topic_of
from raftlog.broker.metadata.internal_topics import partition_of
from raftlog.errors import RaftlogError
from raftlog.model.mirror_notes import decode_note, mirrored_topic
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX
from raftlog.model.time_status import TimeStatus
from raftlog.model.worker_status import ABANDONED, FAILED, FINISHED, LOST, REPORT_EXPIRY_S, RUNNING, STOPPED
from raftlog.net.rpc_processors import (
    NO_QUEUE,
    GroupStatusRow,
    OldestUnread,
    OldestUnreadRequest,
    ProcessorRow,
    UnreadRow,
)
from raftlog.state.groups import GroupsState, Offset
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.util.turns import TurnBudget

_TIMEOUT_S: Final = 1.5
"""How long to wait for the leaders of the partitions."""
_CONCURRENT_REQUESTS_MAX: Final = 64
_GROUP_COST: Final = 10
"""The cost of visiting a group without its partitions, in the unit of ``util/turns.py``."""
_POSITION_COST: Final = 2
"""The cost of computing a position. Any other visit of a position costs one."""
_REQUEST_COST: Final = 50
ABANDONED_AFTER_MS: Final = 30 * 86_400_000
"""A group that is unused for this long is no longer reported as stalled or behind. Its offsets do not
expire, so the report would otherwise stay for ever.
"""
_RECHECK_S: Final = 600.0
"""How long a known unread record is assumed to exist. Retention may delete it, but reading it every time
would be costly, since it may be in the archive.
"""
_LAST_COMMIT_S: Final = 60.0
"""If a group commits this long after its processor's last report, something else is reading for it now."""

_PartitionKey: TypeAlias = tuple[bytes, int]


class _Position(msgspec.Struct, gc=False):
    """What is known about one group's position in one partition. Times are on the event loop's clock.

    A broker can have a million positions. The garbage collector does not track them, or its passes would
    stall the broker.
    """

    committed: int | None
    """The group's offset, or None for a task queue."""
    moved_at: float
    search_from: int
    """There are no unread records between ``committed`` and this offset."""
    appended_at: float | None = None
    """When the oldest unread record was appended, or None if no such record is known."""
    checked_at: float = 0.0


class GroupStatus:
    """Describes the groups that one broker coordinates.

    Attributes:
        reports: The reports that workers have sent to this broker.
        turns: Limits this broker's work on descriptions and metrics of groups in each iteration of its loop.
    """

    def __init__(self, host: ClusterHost, dead_letter_topics: CustomDeadLetterTopics) -> None:
        self._host = host
        self._dead_letter_topics = dead_letter_topics
        self.reports: Final = WorkerReports()
        self.turns: Final = TurnBudget()
        self._cached_positions: WeakKeyDictionary[GroupReplica, dict[str, dict[_PartitionKey, _Position]]] = (
            WeakKeyDictionary()
        )
        """The positions that were last computed, by coordinator and group."""

    async def describe(self, replica: GroupReplica, wanted: Iterable[str] | None) -> list[GroupStatusRow]:
        """Describe the ``wanted`` groups of a coordinator, or all its groups. Unknown groups are omitted.

        Raises:
            NotLeader: The replica is not the coordinator.
        """
        replica.check_leading()
        names = await self._known_group_names(replica, wanted)
        positions = {}
        places: dict[bytes, list[_PartitionKey]] = {}
        async for name in self.turns.paced(names, _GROUP_COST):
            positions[name] = self._positions(replica, name, places)
            self.turns.charge(_POSITION_COST * len(positions[name]))

        await asyncio.gather(self._find_unread(positions), self._register_dead_letter_topics(names))
        # The leaders may just have reported that a queue no longer exists.
        names = await self._known_group_names(replica, names)
        return [
            self._build_status_row(replica, name, positions[name], _now())
            async for name in self.turns.paced(names, lambda name: _GROUP_COST + len(positions[name]))
        ]

    async def _known_group_names(self, replica: GroupReplica, requested: Iterable[str] | None) -> list[str]:
        """Return the sorted names of the ``requested`` groups that this coordinator knows, or of all its
        groups if ``requested`` is None.

        A group is known from the replicated state, or from the reports of a processor (a ``log.process``
        call). What is cached about groups that no longer exist is dropped.
        """
        machine = replica.machine
        spec = replica.log.spec
        topic = self._host.image.topic_by_id(spec.topic_id)
        count = 1 if topic is None else len(topic.partitions)
        # The reports cover the groups of all coordinators on this broker, so keep only the names that hash to
        # this partition.
        candidates = {*machine.groups, *self.reports.groups()} if requested is None else set(requested)
        names = []
        async for name in self.turns.paced(sorted(candidates), _GROUP_COST):
            if name in machine.groups or partition_of(name, count) == spec.partition:
                self._forget_replaced_processor(replica, name)
                if name in machine.groups or self.reports.find(name, _now()):
                    names.append(name)

        self._forget_positions_of_deleted_groups(replica)
        return names

    def _forget_positions_of_deleted_groups(self, replica: GroupReplica) -> None:
        cached = self._cached_positions.setdefault(replica, {})
        for name in cached.keys() - replica.machine.groups.keys() - set(self.reports.groups()):
            del cached[name]

    def _forget_replaced_processor(self, replica: GroupReplica, name: str) -> None:
        """Forget a processor that has ended, if its group, its queue or its topics were deleted, or if
        other consumers have taken over.
        """
        now = _now()
        processor = self.reports.find(name, now)
        if processor is None or processor.workers:
            return

        is_replaced = _has_other_consumers(replica, name, processor, now)
        if processor.setup.is_queue:
            is_deleted = self._is_queue_deleted(replica, name, processor)
        else:
            is_deleted = name not in replica.machine.groups

        if is_replaced or is_deleted or not _existing_topics(self._host.image, processor.setup.sources):
            self.reports.forget(name)

    def _is_queue_deleted(self, replica: GroupReplica, name: str, processor: Processor) -> bool:
        """Return whether every partition has reported the queue missing since the processor's last report.

        The coordinator does not store queues, so it has no other way to tell.
        """
        positions = self._cached_positions.get(replica, {}).get(name, {}).values()
        return bool(positions) and all(
            position.search_from == NO_QUEUE and position.checked_at > processor.reported_at
            for position in positions
        )

    def _topics(self, machine: GroupsState, name: str, processor: Processor | None) -> list[Topic]:
        """Return the topics that a group reads now or, if nothing reads for it, has offsets in."""
        image = self._host.image
        if processor is not None:
            return _existing_topics(image, processor.setup.sources)
        if not machine.members(name):
            ids = sorted({topic_id for topic_id, _ in machine.offsets.get(name, ())})
            return [topic for topic in map(image.topic_by_id, ids) if topic is not None]
        classic = machine.classic.get(name)
        if classic is None or not classic.members:
            return _existing_topics(image, machine.groups[name].topics)
        subscriptions = (subscribed_topics(member.subscription) or () for member in classic.members.values())
        return _existing_topics(image, (topic for topics in subscriptions for topic in topics))

    def _positions(
        self, replica: GroupReplica, name: str, places: dict[bytes, list[_PartitionKey]]
    ) -> dict[_PartitionKey, _Position]:
        """Return the group's position in each partition, reusing what is known if it has not moved.

        ``places`` caches the keys of each topic's partitions. If every group had keys of its own, the garbage
        collector would have to visit them all.
        """
        if name.endswith(DEAD_LETTER_GROUP_SUFFIX):
            return {}  # older releases used such a group to record which dead letters were retried
        if mirrored_topic(name):
            # This group belongs to a mirror, which copies a topic from an external Kafka cluster. The group
            # reads nothing from raftlog, so it has no unread records here.
            return {}

        now = _now()
        processor = self.reports.find(name, now)
        offsets = replica.machine.offsets.get(name, {})
        cached_positions = self._cached_positions[replica].get(name, {})
        positions: dict[_PartitionKey, _Position] = {}
        for topic in self._topics(replica.machine, name, processor):
            if len(places.get(topic.topic_id, ())) != len(topic.partitions):
                places[topic.topic_id] = [(topic.topic_id, index) for index in range(len(topic.partitions))]
            for place in places[topic.topic_id]:
                current = _current_position(replica, processor, offsets.get(place), now)
                if current is None:
                    continue
                # Keep the earlier time if the same offset was committed again, as Kafka's consumers do.
                cached = cached_positions.get(place)
                positions[place] = cached if cached and cached.committed == current.committed else current

        self._cached_positions[replica][name] = positions
        return positions

    async def _find_unread(self, positions: dict[str, dict[_PartitionKey, _Position]]) -> None:
        """Update the positions from the partitions' leaders. If a leader does not respond, keep what is
        known, so that an alert does not clear by mistake.
        """
        now = _now()
        to_check: dict[_PartitionKey, dict[str, _Position]] = {}
        checked_at: dict[_PartitionKey, float] = {}
        async for name in self.turns.paced(positions, lambda name: 1 + len(positions[name])):
            for place, position in positions[name].items():
                if _needs_check(position, now):
                    to_check.setdefault(place, {})[name] = position
                    if position.checked_at < checked_at.get(place, math.inf):
                        checked_at[place] = position.checked_at
        slots = asyncio.Semaphore(_CONCURRENT_REQUESTS_MAX)

        async def ask(place: _PartitionKey) -> None:
            with suppress(RaftlogError):
                async with slots:
                    await self._ask_leader(place, to_check[place])

        # The least recently checked partitions go first, in case there is not enough time for all.
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                await asyncio.gather(*map(ask, sorted(to_check, key=checked_at.__getitem__)))

    async def _ask_leader(self, place: _PartitionKey, positions: dict[str, _Position]) -> None:
        """Update the positions of groups, given by name, from the leader of their partition."""
        await self.turns.spend(_REQUEST_COST + len(positions))
        # A consumer group has a committed offset, and is looked up by offset. A task queue has none, and is
        # looked up by name. The response lists the offsets first, and then the queues.
        by_offset: dict[int, list[_Position]] = {}
        queues: dict[str, list[_Position]] = {}
        for name, position in positions.items():
            if position.committed is None:
                queues[name] = [position]
            else:
                by_offset.setdefault(position.search_from, []).append(position)

        request = OldestUnreadRequest(*place, list(by_offset), list(queues))
        response = await self._host.router.send_to_leader(place, request, retry_for_s=_TIMEOUT_S)

        await self.turns.spend(len(positions))
        now = _now()
        for alike, oldest in zip([*by_offset.values(), *queues.values()], response.found, strict=True):
            for position in alike:
                _update_position(position, oldest, now)

    async def _register_dead_letter_topics(self, names: Iterable[str]) -> None:
        setups = [processor.setup for name in names if (processor := self.reports.find(name, _now()))]
        await self._dead_letter_topics.register(
            (source, setup.dead_letters) for setup in setups for source in setup.sources
        )

    def _build_status_row(
        self, replica: GroupReplica, name: str, positions: dict[_PartitionKey, _Position], now: float
    ) -> GroupStatusRow:
        """Build the status of one group: what reads for it, how long its oldest unread record in each
        partition has waited, and which topics have its dead letters.
        """
        image = self._host.image
        processor = self.reports.find(name, now)
        described = None if processor is None else processor.describe(now)
        if processor is None or described is None:
            presence, since = _presence_of_consumers(replica, name)
        else:
            presence, since = _presence_of_processor(processor, described, now)
        # A processor's queue keeps retention from deleting records, so it stays a problem.
        is_queue = processor is not None and processor.setup.is_queue
        if presence in (STOPPED, LOST) and not is_queue and _is_abandoned(replica, name):
            presence = ABANDONED

        # If the group belongs to a mirror of an external Kafka topic, begin with the partitions that the
        # mirror has yet to copy.
        unread = list(_mirror_backlog_rows(replica, name, image, now - since))
        time = None if described is None else described.time
        unread += _unread_rows(positions, time, presence, since, now)

        dead_letter_topic_ids = self._dead_letter_topic_ids(replica, name, processor)
        return GroupStatusRow(name, presence, described, unread, dead_letter_topic_ids)

    def _dead_letter_topic_ids(
        self, replica: GroupReplica, name: str, processor: Processor | None
    ) -> list[bytes]:
        """Return the ids of the existing topics that get a group's dead letters."""
        image = self._host.image
        if processor is not None and processor.setup.dead_letters is not None:
            letters = [image.topics.get(processor.setup.dead_letters)]
        else:
            topics = self._topics(replica.machine, name, processor)
            letters = [dead_letter_topic_of(image, topic) for topic in topics]
        return [topic.topic_id for topic in letters if topic]


def _mirror_backlog_rows(
    replica: GroupReplica, name: str, image: MetadataState, stall_s_max: float
) -> Iterator[UnreadRow]:
    """Yield the partitions in which a mirror is, or may be, behind the external Kafka topic that it copies.

    ``name`` is the name of the mirror's consumer group.
    """
    if (topic := image.topics.get(mirrored_topic(name) or "")) is None:
        return
    for (topic_id, index), commit in replica.machine.offsets.get(name, {}).items():
        if topic_id != topic.topic_id or (note := decode_note(commit.metadata)) is None:
            continue
        silent_s = max(replica.leader_time_ms() - commit.time_ms, 0) / 1000
        if note.lag or note.is_waiting or silent_s > REPORT_EXPIRY_S:
            behind_ms = note.checked_ms - note.complete_ms if note.complete_ms else note.stalled_ms
            behind_s = max(behind_ms, 0) / 1000
            stalled_s = note.stalled_ms / 1000
            yield UnreadRow(topic_id, index, silent_s + behind_s, min(silent_s + stalled_s, stall_s_max))


def _has_other_consumers(replica: GroupReplica, name: str, processor: Processor, now: float) -> bool:
    """Return whether the group has had a commit or a join long after the processor's last report."""
    commits = replica.machine.offsets.get(name, {}).values()
    active_at = [now - (replica.leader_time_ms() - commit.time_ms) / 1000 for commit in commits]
    if replica.machine.members(name) and (joined := replica.presence.get(name)) is not None:
        active_at.append(joined.since_ms / 1000)
    return any(at > processor.reported_at + _LAST_COMMIT_S for at in active_at)


def _current_position(
    replica: GroupReplica, processor: Processor | None, commit: Offset | None, now: float
) -> _Position | None:
    """Return a group's position in one partition, or None if it is unknown, since consumers need not
    commit.
    """
    never = float("-inf")
    if processor is not None and processor.setup.is_queue:
        # A queue has no committed offset, so the partition's leader has to find its oldest task.
        return _Position(committed=None, moved_at=never, search_from=0)
    if commit is not None:
        moved_at = now - (replica.leader_time_ms() - commit.time_ms) / 1000
        return _Position(committed=commit.offset, moved_at=moved_at, search_from=commit.offset)
    if processor is not None and processor.setup.starts_at_earliest:
        return _Position(committed=0, moved_at=never, search_from=0)
    return None


def _needs_check(position: _Position, now: float) -> bool:
    """Return whether to ask the partition's leader for the oldest unread record at this position.

    A known unread record stays the oldest while a group's offset does not move, so it is rechecked only
    rarely. A queue has no such offset.
    """
    is_queue = position.committed is None
    return is_queue or position.appended_at is None or now - position.checked_at > _RECHECK_S


def _unread_rows(
    positions: dict[_PartitionKey, _Position],
    time: TimeStatus | None,
    presence: str,
    since: float,
    now: float,
) -> Iterator[UnreadRow]:
    """Yield, for each partition with unread records, the age of the oldest and the length of the stall.

    A stall is counted from the latest of three times: when that record was appended, when the group's
    offset last moved, and when its readers started or were lost (``since``).
    """
    # With event time, a partition can be ahead of the others.
    ahead = {partition.partition for partition in (time.partitions if time else ()) if partition.is_ahead}
    for place, position in positions.items():
        _, index = place
        if index in ahead:  # the partition waits for a slower one on purpose, which is no stall
            position.moved_at = now
        if position.appended_at is not None:
            # A queue's oldest task says nothing about its progress, since workers finish tasks in any
            # order. While they are running, only their own reports tell whether they are stuck.
            is_busy_queue = position.committed is None and presence == RUNNING
            stalled_s = 0.0 if is_busy_queue else now - max(position.appended_at, position.moved_at, since)
            yield UnreadRow(*place, now - position.appended_at, max(stalled_s, 0.0))


def _presence_of_consumers(replica: GroupReplica, name: str) -> tuple[str, float]:
    """Return whether a group without a processor has readers, and from when a stall can be counted."""
    change = replica.presence.get(name)
    if replica.machine.members(name):
        return RUNNING, (replica.serving_since_ms if change is None else change.since_ms) / 1000
    if change is not None and change.has_expired:
        return LOST, change.since_ms / 1000
    return STOPPED, float("-inf")


def _is_abandoned(replica: GroupReplica, name: str) -> bool:
    """Return whether a group has had neither a member nor a commit for ABANDONED_AFTER_MS."""
    group = replica.machine.groups.get(name)
    if group is None or replica.machine.members(name):
        return False
    limit_ms = replica.leader_time_ms() - ABANDONED_AFTER_MS
    commits = replica.machine.offsets.get(name, {}).values()
    return group.empty_since_ms < limit_ms and all(commit.time_ms < limit_ms for commit in commits)


def _presence_of_processor(processor: Processor, row: ProcessorRow, now: float) -> tuple[str, float]:
    """Return whether a processor is running, and from when a stall can be counted."""
    if row.workers:
        return RUNNING, processor.started_at
    presence = {FAILED: LOST, LOST: LOST, FINISHED: FINISHED}.get(row.summary.state, STOPPED)
    return presence, now - row.summary.for_s


def _update_position(position: _Position, oldest: OldestUnread, now: float) -> None:
    position.search_from = oldest.offset
    position.checked_at = now
    position.appended_at = None if oldest.age_ms < 0 else now - oldest.age_ms / 1000


def _existing_topics(image: MetadataState, names: Iterable[str]) -> list[Topic]:
    return [image.topics[name] for name in sorted({*names}) if name in image.topics]


def _now() -> float:
    return asyncio.get_running_loop().time()
