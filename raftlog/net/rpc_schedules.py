"""Rpcs about schedules: to the leader of the partition that has those of a topic."""

from __future__ import annotations

from raftlog.net.rpc import Empty, Request, Struct
from raftlog.record.schedule import Schedule


class ScheduleRow(Struct, frozen=True):
    schedule: Schedule
    next_ms: int | None
    """When it is due next, by the leader's wall clock; None: nobody can say."""
    last: tuple[int, int, int] | None
    """(when it was due, offset, timestamp) of its newest task."""
    problem: str = ""
    """Why a task that is due cannot be put."""


class SchedulesResponse(Struct, frozen=True):
    schedules: list[ScheduleRow]


class SetScheduleRequest(Request[SchedulesResponse], frozen=True):
    """Create a schedule, or replace that of its name; the answer has it. If it is there as it is, nothing
    changes, so the request may be repeated."""

    topic_id: bytes
    partition: int
    schedule: Schedule

    api = 130
    response = SchedulesResponse


class DeleteScheduleRequest(Request[Empty], frozen=True):
    """Afterwards there is no schedule of this name."""

    topic_id: bytes
    partition: int
    name: str

    api = 131
    response = Empty


class DescribeSchedulesRequest(Request[SchedulesResponse], frozen=True):
    """All schedules of the partition."""

    topic_id: bytes
    partition: int

    api = 132
    response = SchedulesResponse
