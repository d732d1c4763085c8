"""Handles the requests that set, describe and delete schedules."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.scheduler import Scheduler
from raftlog.broker.requests.replies import respond, respond_with
from raftlog.errors import ConfigError, RaftlogError
from raftlog.model.schedule import PARTITION
from raftlog.net.rpc import Empty, Struct
from raftlog.net.rpc_schedules import (
    DeleteScheduleRequest,
    DescribeSchedulesRequest,
    SchedulesResponse,
    SetScheduleRequest,
)
from raftlog.net.server import Reply
from raftlog.state.schedules import DeleteSchedule, SetSchedule


class ScheduleRequests:
    """Handlers for the requests about schedules (repeating tasks).

    Args:
        find: Returns this broker's replica of a partition.
        scheduler_of: Returns the scheduler of a leading replica.

    Attributes:
        handlers: The handler for each request type.
    """

    def __init__(
        self,
        find: Callable[[bytes, int], PartitionReplica],
        scheduler_of: Callable[[PartitionReplica], Scheduler],
    ) -> None:
        self._find = find
        self._scheduler_of = scheduler_of
        self.handlers: dict[type[Any], Callable[[Any, memoryview, Reply], None]] = {
            SetScheduleRequest: self._set,
            DeleteScheduleRequest: self._delete,
            DescribeSchedulesRequest: self._describe,
        }

    def _set(self, request: SetScheduleRequest, payload: memoryview, reply: Reply) -> None:
        """Create or replace a schedule, and respond with its description once it is durable. Setting an
        identical schedule again logs nothing.
        """
        if request.partition != PARTITION:
            raise ConfigError(
                f"a topic's schedules must be stored in its partition {PARTITION}, but the request "
                f"names partition {request.partition}"
            )

        replica = self._find(request.topic_id, request.partition)
        schedule = request.schedule
        staged = replica.check_serving()
        scheduler = self._scheduler_of(replica)
        command = SetSchedule(schedule, replica.host.wall_ms())
        # A broker that has just started or was frozen may not know that this topic was deleted. It must not
        # accept writes until it has caught up.
        replica.host.deleted_topics.check_current()
        scheduler.check(schedule)

        existing = staged.schedules.by_name.get(schedule.name)
        if existing is not None and existing.schedule == schedule:
            response = SchedulesResponse([scheduler.describe(existing)])
            replica.reply_when_confirmed(None, None, _respond_when_durable(replica, reply, lambda: response))
        elif (refusal := staged.check_command(command)) is not None:
            replica.reply_when_confirmed(None, refusal, partial(respond, reply))
        else:
            # The response describes the schedule as the command has staged it, so it can only be built
            # afterwards. The callback reads ``response`` later, when the command is committed.
            replica.queue_command(command, _respond_when_durable(replica, reply, lambda: response))
            response = SchedulesResponse([scheduler.describe(staged.schedules.by_name[schedule.name])])
            scheduler.wake()

    def _delete(self, request: DeleteScheduleRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._find(request.topic_id, request.partition)
        done = _respond_when_durable(replica, reply, Empty)
        if request.name in replica.check_leading().schedules.by_name:
            replica.queue_command(DeleteSchedule(request.name), done)
        else:
            replica.reply_when_confirmed(None, None, done)

    def _describe(self, request: DescribeSchedulesRequest, payload: memoryview, reply: Reply) -> None:
        replica = self._find(request.topic_id, request.partition)
        replica.host.spawn(respond_with(reply, partial(self._rows, replica)))

    async def _rows(self, replica: PartitionReplica) -> SchedulesResponse:
        await replica.confirm_leadership()
        scheduler, rows = self._scheduler_of(replica), []
        for _, state in sorted(replica.machine.schedules.by_name.items()):
            rows.append(scheduler.describe(state))
            await asyncio.sleep(0)  # yield, because evaluating a rarely due cron line takes milliseconds
        return SchedulesResponse(rows)


def _respond_when_durable(
    replica: PartitionReplica, reply: Reply, response: Callable[[], Struct]
) -> Callable[[Any, RaftlogError | None], None]:
    """Return a callback that sends the response when a change to a schedule is committed.

    If the topic has ``flush="archive"``, the response also waits until the change is in the archive.
    """

    def done(_: Any, error: RaftlogError | None) -> None:
        respond(reply, response(), error)

    if replica.settings.flush == "archive":
        return replica.archive_waiters.defer_until_archived(done)
    return done
