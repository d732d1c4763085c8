"""Collects the heartbeats that arrive at a coordinator, so that those of one group are decided together."""

from collections import deque
from collections.abc import Hashable, Iterator
from typing import Final, NamedTuple

from raftlog.broker.coordinators.heartbeat_steps import Heartbeat
from raftlog.broker.replication.replica import Done

_BATCH_BYTES_MAX: Final = 1 << 20
"""The size of the heartbeats at which a batch ends. Its command stores their client ids and subscriptions."""


class WaitingHeartbeat(NamedTuple):
    """A heartbeat, and the callback that sends its response."""

    heartbeat: Heartbeat
    done: Done


class HeartbeatQueue:
    """The heartbeats that have not been decided yet. The groups take turns."""

    def __init__(self) -> None:
        self._by_group: dict[str, deque[WaitingHeartbeat]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_group)

    def __iter__(self) -> Iterator[WaitingHeartbeat]:
        for waiting in self._by_group.values():
            yield from waiting

    @property
    def next_group_id(self) -> str:
        """The group to which the next batch belongs. The queue must not be empty."""
        return next(iter(self._by_group))

    def add(self, heartbeat: Heartbeat, done: Done) -> None:
        """Append a heartbeat to those of its group."""
        waiting = self._by_group.setdefault(heartbeat.request.group_id, deque())
        waiting.append(WaitingHeartbeat(heartbeat, done))

    def take_batch(self, *, is_single: bool) -> list[WaitingHeartbeat]:
        """Remove and return the oldest heartbeats of the next group, as many as one decision can handle.

        A batch ends before a second heartbeat of the same member, so the heartbeats keep their order.

        Args:
            is_single: Whether to return only one heartbeat.
        """
        group_id = self.next_group_id
        waiting = self._by_group.pop(group_id)
        batch: list[WaitingHeartbeat] = []
        member_ids: set[str] = set()
        instance_ids: set[str] = set()
        size = 0
        while waiting and size < _BATCH_BYTES_MAX and not (is_single and batch):
            heartbeat = waiting[0].heartbeat
            request = heartbeat.request
            if request.member_id in member_ids:
                break
            if heartbeat.instance_id is not None:
                if heartbeat.instance_id in instance_ids:
                    break
                instance_ids.add(heartbeat.instance_id)
                size += len(heartbeat.instance_id)

            member_ids.add(request.member_id)
            size += len(request.client_id) + sum(map(len, request.topics))
            batch.append(waiting.popleft())

        if waiting:
            self._by_group[group_id] = waiting
        return batch

    def connections(self) -> set[Hashable]:
        """Return the connections on which the waiting heartbeats have arrived."""
        return {waiting.heartbeat.connection for waiting in self}
