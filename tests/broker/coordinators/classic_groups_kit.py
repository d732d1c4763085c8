"""Helpers that test_classic_groups.py shares with other tests."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from raftlog.broker.coordinators.classic_group_coordinator import (
    Joined,
    JoinRequest,
    MemberName,
    Synced,
    SyncRequest,
)
from raftlog.broker.coordinators.classic_groups import ClassicGroups
from raftlog.net.rpc import DescribeGroupsRequest, GroupOffset, GroupRow
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC
from tests.broker.coordinators.classic_group_coordinator_kit import subscription
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld

T = TypeVar("T")


def assignment(*partitions: int) -> bytes:
    """Encode Kafka's ConsumerProtocolAssignment, version 0."""
    numbers = struct.pack(f">i{len(partitions)}i", len(partitions), *partitions)
    return struct.pack(">hih", 0, 1, len(TOPIC)) + TOPIC.encode() + numbers + struct.pack(">i", -1)


class ClassicWorld(CoordinatedWorld):
    """Sends requests of classic members to the group's coordinator."""

    def start(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Start a request on the coordinator, and return its task."""
        leader = self.leader_at(self.group_place)
        return self.loop.run_as(broker_name(leader), work(self.group_replica(leader).classic))

    def get(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> T:
        """Run a request on the coordinator, and return its result."""
        return self.result(self.start(work))

    def result(self, task: asyncio.Task[T]) -> T:
        self.until(task.done)
        return task.result()

    def join(self, member_id: str = "") -> asyncio.Task[Joined]:
        name = MemberName(member_id)
        request = JoinRequest(
            GROUP,
            name,
            "c",
            "h",
            10_000,
            20_000,
            "consumer",
            {"range": subscription(TOPIC)},
            expects_member_id_first=False,
        )
        return self.start(lambda classic: classic.join(request))

    def sync(self, joined: Joined, **assignments: bytes) -> asyncio.Task[Synced]:
        request = SyncRequest(GROUP, MemberName(joined.member_id), joined.generation, assignments)
        return self.start(lambda classic: classic.sync(request))

    def form(self) -> tuple[Joined, Joined]:
        """Form a stable group of two members. The first is the leader and has partition 0, and the second has
        partition 1.
        """
        waiting = self.join(), self.join()
        one, two = self.result(waiting[0]), self.result(waiting[1])
        syncing = self.sync(two)
        assigned = {one.member_id: assignment(0), two.member_id: assignment(1)}
        assert self.result(self.sync(one, **assigned)).assignment == assignment(0)
        assert self.result(syncing).assignment == assignment(1)
        return one, two

    def heartbeat_classic(self, member: Joined) -> None:
        self.get(lambda classic: classic.heartbeat(GROUP, MemberName(member.member_id), member.generation))

    def commit_classic(self, member: Joined, position: int) -> None:
        offsets = [GroupOffset(self.topic_id, 0, position)]
        self.get(
            lambda classic: classic.commit(GROUP, MemberName(member.member_id), member.generation, offsets)
        )

    def row(self) -> GroupRow:
        answer = self.seek(self.group_place, DescribeGroupsRequest(*self.group_place, [GROUP]))[0]
        row: GroupRow = answer.groups[0]
        return row
