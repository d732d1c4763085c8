"""RPCs for task schedules. They go to the leader of the partition that stores a topic's schedules."""

from raftlog.model.schedule import Schedule
from raftlog.net.rpc import Empty, Request, Struct


class ScheduleRow(Struct, frozen=True):
    schedule: Schedule
    next_ms: int | None
    """When the schedule is next due, by the leader's wall clock, or None if that cannot be determined."""
    last: tuple[int, int, int] | None
    """The (due time, offset, timestamp) of the latest task that the schedule created."""
    problem: str = ""
    """Why a task that is due cannot be enqueued, or an empty string if there is no problem."""
    last_checksum: str = ""
    """The checksum in the id of the latest task, or an empty string if the id has none."""


class SchedulesResponse(Struct, frozen=True):
    schedules: list[ScheduleRow]


class SetScheduleRequest(Request[SchedulesResponse], frozen=True):
    """Creates a schedule, or replaces the one with the same name. The response contains the schedule.

    If an identical schedule already exists, nothing changes, so the request is safe to retry.
    """

    topic_id: bytes
    partition: int
    schedule: Schedule

    api = 130
    response = SchedulesResponse


class DeleteScheduleRequest(Request[Empty], frozen=True):
    """Deletes the schedule with this name, if it exists."""

    topic_id: bytes
    partition: int
    name: str

    api = 131
    response = Empty


class DescribeSchedulesRequest(Request[SchedulesResponse], frozen=True):
    """Requests all schedules that the partition stores."""

    topic_id: bytes
    partition: int

    api = 132
    response = SchedulesResponse
