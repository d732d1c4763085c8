"""Handles the requests of operators who inspect and manage queues."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from raftlog.broker.broker import Broker
from raftlog.broker.hosting.dead_letter_topics import dead_letter_topic_of
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.broker.queues.deliveries import Deliveries
from raftlog.broker.queues.queue_lifecycle import change_queue
from raftlog.broker.queues.task_queues import TaskQueues
from raftlog.broker.requests.queue_checks import (
    check_queue_and_worker,
    check_settings,
    find_topic,
    queue_rights,
)
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.broker.requests.queue_settings_guard import SettingsGuard
from raftlog.broker.requests.replies import fail_reply_on_error, respond, respond_with
from raftlog.errors import ConfigError, GroupNotEmpty, NotLeader, RaftlogError
from raftlog.net.rpc_cluster import OFFSET_END
from raftlog.net.rpc_queues import (
    DELETE,
    FINISHED,
    MOVE,
    OPEN,
    RUNNING,
    AlterQueueRequest,
    AlterQueueResponse,
    DeadLettersRow,
    DescribeQueuesRequest,
    DescribeQueuesResponse,
    QueueRow,
    TaskRow,
)
from raftlog.net.server import Reply
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameHeader
from raftlog.security.reserve import is_only_reserve_left
from raftlog.state.image import Topic
from raftlog.state.queues import QUEUES_MAX, DeleteQueue, OpenPlaceholder, OpenQueue, QueueState

_TIMESTAMP_LEAD_MAX_MS: Final = 60_000
"""A task is assumed to have been written within this time after its timestamp, unless it is a replay."""
_RESULT_WAIT_S: Final = 1.0
"""How long a request for a task's status may wait for the task's result to reach the results topic.

If the result is still not there, the task is reported as running, although it has finished.
"""


class QueueAdminRequests:
    """Handlers for the requests that describe or change task queues.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(self, broker: Broker, settings_guard: SettingsGuard) -> None:
        self._broker = broker
        self._settings_guard = settings_guard
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            DescribeQueuesRequest: self._describe,
            AlterQueueRequest: self._alter,
        }

    def _describe(self, request: DescribeQueuesRequest, payload: memoryview, reply: Reply) -> None:
        if request.tasks and (len(request.topics or ()) != 1 or len(request.groups or ()) != 1):
            raise ConfigError(
                "to describe individual tasks, the request must name exactly one topic and one group"
            )
        if request.names_only:
            reply.ok(DescribeQueuesResponse(self._name_only_rows(request)))
        else:
            self._broker.spawn(respond_with(reply, partial(self._describe_queues, request)))

    def _name_only_rows(self, request: DescribeQueuesRequest) -> list[QueueRow]:
        """Return one row for each queue, for a client that wants only the names of topics and groups. The
        other fields are dummies.
        """
        partition_of_queue = {
            (replica.log.spec.topic_id, group): replica.log.spec.partition
            for replica, group in self._find_queues(request)
        }
        return [
            QueueRow(
                topic_id,
                partition,
                group,
                start=0,
                end=0,
                waiting=0,
                running=0,
                delayed=0,
                failed=0,
                oldest_ms=-1,
                workers={},
                keeps=False,
            )
            for (topic_id, group), partition in partition_of_queue.items()
        ]

    def _find_queues(self, request: DescribeQueuesRequest) -> list[tuple[PartitionReplica, str]]:
        topics = set(request.topics or ())
        groups = set(request.groups or ())
        return [
            (replica, group)
            for replica in list(self._broker.replicas)
            if isinstance(replica, PartitionReplica)
            and replica.staged is not None
            and (request.topics is None or replica.log.spec.topic_id in topics)
            for group in list(replica.machine.queues.by_group)
            if request.groups is None or group in groups
        ]

    async def _describe_queues(self, request: DescribeQueuesRequest) -> DescribeQueuesResponse:
        """Describe the requested queues in the partitions that this broker leads, together with the requested
        tasks and the counts of dead letters.
        """
        queues = self._find_queues(request)
        covered = self._serving_replicas(request) if request.lists_partitions else {}
        offsets_by_partition: dict[int, list[int]] = {}
        for partition, offset in request.tasks:
            offsets_by_partition.setdefault(partition, []).append(offset)
        # The request names specific tasks. Look only at their partitions, because thousands of clients may be
        # polling.
        if offsets_by_partition:
            queues = [
                (replica, group)
                for replica, group in queues
                if replica.log.spec.partition in offsets_by_partition
            ]

        await self._catch_up_all(dict.fromkeys(replica for replica, _ in queues))

        rows = []
        tasks = []
        for replica, group in queues:
            queue = replica.machine.queues.by_group.get(group)
            try:
                if not replica.is_serving:
                    covered.pop(replica, None)  # Another broker now reports this queue.
                    continue
                deliveries = None if queue is None else self._broker.queues.deliveries(replica, group)
                if queue is None or deliveries is None:
                    continue  # the queue is being deleted
                await deliveries.scan_for_count()
                oldest_ms = -1 if request.tasks else await _age_of_oldest_task(replica, queue)
                rows.append(self._queue_row(replica, group, queue, oldest_ms))
                tasks += await self._task_rows(
                    replica, deliveries, offsets_by_partition.get(replica.log.spec.partition, ())
                )
            except NotLeader:
                covered.pop(replica, None)
        return DescribeQueuesResponse(
            rows, tasks, await self._dead_letter_rows(request), list(covered.values())
        )

    def _serving_replicas(self, request: DescribeQueuesRequest) -> dict[PartitionReplica, tuple[bytes, int]]:
        """Return the requested partitions that this broker leads, each with its topic id and index."""
        topics = set(request.topics or ())
        return {
            replica: (replica.log.spec.topic_id, replica.log.spec.partition)
            for replica in self._broker.replicas
            if isinstance(replica, PartitionReplica)
            and replica.is_serving
            and (request.topics is None or replica.log.spec.topic_id in topics)
        }

    async def _catch_up_all(self, replicas: Iterable[PartitionReplica]) -> None:
        """Bring these replicas up to date, ignoring errors such as a lost leadership that concern only
        one.
        """
        results = await asyncio.gather(*map(self._catch_up, replicas), return_exceptions=True)
        for failure in results:
            if failure is not None and not isinstance(failure, RaftlogError):
                raise failure

    async def _dead_letter_rows(self, request: DescribeQueuesRequest) -> list[DeadLettersRow]:
        """Count the dead letters in the default dead-letter partitions that this broker leads, if the request
        asks for that. A partition that cannot be counted now is left out.
        """
        broker = self._broker

        async def count(topic: Topic, replica: PartitionReplica) -> DeadLettersRow | None:
            # A client that has just retried dead letters expects them to be gone. If transactions that finish
            # tasks are pending here (``finishing``), first find out whether they have ended.
            if replica.machine.queues.finishing:
                with suppress(RaftlogError):
                    await self._catch_up(replica)
            dead_count = await broker.dead_letters.count(broker.image, topic, replica)
            if dead_count is None:
                return None
            spec = replica.log.spec
            return DeadLettersRow(topic.topic_id, spec.topic_id, spec.partition, dead_count)

        if not request.counts_dead:
            return []
        led = broker.dead_letters.find(broker.image, broker.replicas, request.topics)
        rows = await asyncio.gather(*(count(topic, replica) for topic, replica in led))
        return [row for row in rows if row is not None]

    async def _catch_up(self, replica: PartitionReplica) -> None:
        """Wait until the replica's state includes everything committed so far, including transaction
        outcomes.
        """
        await replica.confirm_leadership()
        if replica.machine.queues.finishing:
            await self._broker.outcomes.catch_up_queues(replica)

    def _queue_row(
        self, replica: PartitionReplica, group: str, queue: QueueState, oldest_ms: int
    ) -> QueueRow:
        """Describe a queue in one partition. ``oldest_ms`` is the age of its oldest unfinished task."""
        spec = replica.log.spec
        machine = replica.machine
        deliveries = replica.queues.get(group)
        task_queue = self._broker.queues.queue(spec.topic_id, group)

        # Count the held tasks of each client process. One process may have several workers.
        workers: dict[str, int] = {}
        waiting, running, delayed = replica.count_tasks(group)
        if deliveries is not None:
            client_ids = task_queue.workers
            workers = dict.fromkeys(client_ids.values(), 0)
            for worker, tasks in deliveries.leases.items():
                name = client_ids.get(worker, worker)
                workers[name] = workers.get(name, 0) + tasks.size

        topic = self._broker.image.topic_by_id(spec.topic_id)
        dead_letter_topic = None if topic is None else dead_letter_topic_of(self._broker.image, topic)
        leading_since_ms, _, _ = replica.leadership_start
        return QueueRow(
            topic_id=spec.topic_id,
            partition=spec.partition,
            group_id=group,
            start=queue.start,
            end=machine.last_stable_offset,
            waiting=waiting,
            running=running,
            delayed=delayed,
            # ``returned`` also has the tasks that were only postponed, and have not failed.
            failed=len(queue.returned) - len(queue.postponed),
            # Report no age if there are no tasks: the oldest unfinished offset may be a transaction marker.
            oldest_ms=oldest_ms if waiting + running + delayed else -1,
            workers=workers,
            keeps=queue.protects_from_retention,
            is_full=deliveries is not None and deliveries.is_full,
            idle_ms=task_queue.idle_ms(leading_since_ms),
            dead_partitions=0 if dead_letter_topic is None else len(dead_letter_topic.partitions),
            life=queue.life,
            settings=queue.settings,
            is_placeholder=queue.is_placeholder,
            skipped=queue.skipped.at(replica.leader_time_ms() / 1000),
            failing=task_queue.failing_workers(),
            failures=() if deliveries is None else deliveries.notable_failures(),
        )

    async def _task_rows(
        self, replica: PartitionReplica, queue: Deliveries, offsets: Sequence[int]
    ) -> list[TaskRow]:
        """Describe tasks, and report a finished task as running until its result is in the results topic."""
        unwritten: set[int] = set()
        if offsets and replica.machine.queues.outbox.results:
            replica.check_leading()
            writer = self._broker.queues.result_writer(replica)
            await writer.wait(offsets, _RESULT_WAIT_S)
            unwritten = writer.unwritten

        replica.check_leading()
        rows = []
        for offset in offsets:
            # No task has this offset, which is reported as an empty state.
            if not 0 <= offset < replica.machine.next_offset:
                rows.append(TaskRow(queue.partition, offset, "", 0))
            else:
                row = queue.describe(offset)
                if row.state == FINISHED and offset in unwritten:
                    row = replace(row, state=RUNNING)
                rows.append(row)
        return rows

    def _alter(self, request: AlterQueueRequest, payload: memoryview, reply: Reply) -> None:
        check_queue_and_worker(self._broker.image, self._broker.broker_id, request.topic_id, request.group_id)
        if request.action != OPEN:
            request = replace(request, is_placeholder=False, settings=None)
        if request.settings is not None:
            check_settings(request.settings)
            self._broker.replicas.partition(request.topic_id, request.partition).check_leading()
            settings = request.settings
            if request.kept_settings:
                task_queue = self._broker.queues.queue(request.topic_id, request.group_id)
                settings = task_queue.with_stored(settings, request.kept_settings)
                request = replace(request, settings=settings)
            topic = find_topic(self._broker.image, self._broker.broker_id, request.topic_id)
            rights = queue_rights(self._broker.access, reply)
            if not self._settings_guard.admits(
                topic, request.group_id, settings, rights, replaces=request.replaces
            ):
                self._broker.spawn(self._alter_with_stored_settings(topic, request, reply))
                return
        self._alter_verified(request, reply)

    async def _alter_with_stored_settings(
        self, topic: Topic, request: AlterQueueRequest, reply: Reply
    ) -> None:
        """Open a queue with the settings that it has in partition 0, instead of those in the request."""
        with fail_reply_on_error(reply):
            await self._settings_guard.fetch(
                topic, request.group_id, queue_rights(self._broker.access, reply)
            )
            stored = self._broker.queues.queue(request.topic_id, request.group_id).settings
            self._alter_verified(replace(request, settings=stored, replaces=False), reply)

    def _alter_verified(self, request: AlterQueueRequest, reply: Reply) -> None:
        """Open, reset or delete a queue in one partition, once the settings in the request have been checked.

        A *placeholder* is a queue that exists only to protect tasks from retention until a worker opens it.
        """
        replica = self._broker.replicas.partition(request.topic_id, request.partition)
        staged = replica.check_leading()
        group = request.group_id
        rights = queue_rights(self._broker.access, reply)
        command = _command_for(request, staged.next_offset, may_keep=rights.may_keep(replica.log.spec.topic))

        existing = staged.queues.by_group.get(group)
        is_optional = request.is_placeholder and not request.is_required
        # ``kept_from`` is the offset from which the partition's queues protect tasks from retention, or None
        # if no queue does.
        if existing is None and is_optional and staged.queues.kept_from is not None:
            # Another queue already protects the tasks, so no placeholder is needed.
            replica.reply_when_confirmed(
                None, None, lambda _, error: respond(reply, AlterQueueResponse(is_placeholder=True), error)
            )
            return

        if existing is None and request.action != DELETE:
            _check_room_for_queue(replica, request, rights, queue_count=len(staged.queues.by_group))

        refusal = staged.check_command(command)
        if existing is not None and request.action != OPEN:
            refusal = refusal or in_use_error(self._broker.queues, replica, group, request.action)
        if refusal is not None:
            response = AlterQueueResponse()
        else:
            response = self._propose_queue_change(replica, request, command)
        replica.reply_when_confirmed(None, refusal, lambda _, error: respond(reply, response, error))

    def _propose_queue_change(
        self, replica: PartitionReplica, request: AlterQueueRequest, command: OpenQueue | DeleteQueue
    ) -> AlterQueueResponse:
        """Propose the commands that a valid request needs, and return the response to send once they have
        committed.

        The first command opens, resets or deletes the queue in this partition. The settings are the same for
        all partitions, so they are stored through ``task_queue``, which represents the queue in all
        partitions that this broker leads.
        """
        staged_queues = replica.check_leading().queues
        if not _is_open_already(staged_queues.by_group.get(command.group), command):
            change_queue(replica, command, ignore_result)

        task_queue = self._broker.queues.queue(request.topic_id, command.group)
        if isinstance(command, DeleteQueue):
            task_queue.settings = None
            return AlterQueueResponse()

        replaced_settings = None
        if request.settings is not None:
            replaced_settings = task_queue.configure(request.settings, replaces=request.replaces)
            task_queue.store_settings(replica)
        staged_queue = staged_queues.queue(command.group)
        return AlterQueueResponse(
            staged_queue.protects_from_retention,
            staged_queue.settings,
            replaced_settings,
            staged_queue.is_placeholder,
        )


def in_use_error(
    queues: TaskQueues, replica: PartitionReplica, group: str, action: str
) -> RaftlogError | None:
    """Return an error if a task queue cannot be reset to another offset or deleted, because workers are
    using it.

    Workers that hold tasks prevent both actions. Idle workers also prevent a deletion: they would
    recreate the queue at once, and all finished tasks would run again.
    """
    deliveries = replica.queues.get(group)
    client_ids = queues.queue(replica.log.spec.topic_id, group).workers
    active_workers: set[str] = set()
    if action == DELETE:
        active_workers.update(client_ids)
    if deliveries is not None:
        active_workers.update(deliveries.leases)
    if not active_workers:
        return None
    members = sorted({client_ids.get(worker, worker) for worker in active_workers})
    return GroupNotEmpty(
        f"workers of group {group!r} are still taking tasks: {', '.join(members)}",
        members=members,
        hint="stop them first",
    )


def _check_room_for_queue(
    replica: PartitionReplica, request: AlterQueueRequest, rights: QueueRights, *, queue_count: int
) -> None:
    """Raise ConfigError if this user or this request may not create another queue in the partition."""
    rights.check_room(replica)
    is_nearly_full = is_only_reserve_left(queue_count, QUEUES_MAX)
    # The last few places for queues are held in reserve, and some requests must not use them.
    if request.spares_reserved_slots and is_nearly_full:
        raise ConfigError(
            f"cannot create another queue: {replica.name} is close to its limit of {QUEUES_MAX} queues",
            hint="delete some queues",
        )


def _command_for(request: AlterQueueRequest, end: int, *, may_keep: bool) -> OpenQueue | DeleteQueue:
    """Return the command that carries out a request, in a partition whose next offset is ``end``."""
    if request.action == DELETE:
        return DeleteQueue(request.group_id)
    if request.action not in (OPEN, MOVE):
        raise ConfigError(f"the action must be to open, move or delete the queue, got {request.action!r}")
    start = end if request.start == OFFSET_END else request.start
    kind = OpenPlaceholder if request.is_placeholder else OpenQueue
    return kind(request.group_id, start, keeps=request.keeps and may_keep, moves=request.action == MOVE)


def _is_open_already(queue: QueueState | None, command: OpenQueue | DeleteQueue) -> bool:
    """Return whether the command opens an existing queue, and would change nothing."""
    if queue is None or isinstance(command, DeleteQueue) or command.moves:
        return False
    if command.keeps and not queue.protects_from_retention:
        return False
    return isinstance(command, OpenPlaceholder) or not queue.is_placeholder


async def _age_of_oldest_task(replica: PartitionReplica, queue: QueueState) -> int:
    """Return the milliseconds since the oldest unfinished task was written, or -1 if there is none."""
    end = replica.machine.last_stable_offset
    first = next((start for start, _ in queue.done.missing(queue.start, end)), None)
    if first is None:
        return -1
    with suppress(RaftlogError):  # the record may be unreadable right now
        frames = await replica.read(first, 1)
        if frames:
            written_ms: int = FrameHeader(frames[0]).leader_time_ms
            age_ms = max(replica.leader_time_ms() - written_ms, 0)
            # Log time leaves out the time around restarts, which the task's timestamp includes. Log time
            # never runs ahead, so a timestamp far below it is that of a replay, and says nothing.
            timestamp_ms = BatchHeader.parse(frames[0], FRAME_HEADER_BYTES).first_timestamp
            if timestamp_ms >= written_ms - _TIMESTAMP_LEAD_MAX_MS:
                return max(age_ms, replica.host.wall_ms() - max(timestamp_ms, written_ms))
            return age_ms
    return -1
