"""Finds the owners of partitions that have not answered a roll call.

A member that reads up to a fixed end (a bounded read) must know that the owners of the other partitions are
alive. It asks with a *roll call*. An owner is *silent* until the coordinator has received a heartbeat from it
after the roll call began.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import chain, takewhile

from raftlog.broker.coordinators.group_update import GroupUpdate
from raftlog.broker.coordinators.topic_patterns import resolve
from raftlog.net.rpc_groups import SilentOwner
from raftlog.state.groups import Member


class SilentOwners:
    """Finds the silent owners for all heartbeats of one decision, without visiting the group for each.

    Args:
        update: The group, which must not change any more.
        last_arrival_of: Returns the number of a member's latest heartbeat among all that have arrived, or 0.
    """

    def __init__(self, update: GroupUpdate, last_arrival_of: Callable[[str], int]) -> None:
        self._update = update
        self._last_arrival_of = last_arrival_of
        self._names_by_subscription: dict[tuple[str, ...], list[str]] = {}
        self._rows: dict[tuple[str, tuple[str, ...]], SilentOwner | None] = {}
        """The description of each owner, by its member id and the subscription of the member that asks."""

    @cached_property
    def _away(self) -> dict[str, None]:
        """The ids of the static members that have left temporarily."""
        update = self._update
        away = (static.member_id for static in update.static.values() if static.is_away)
        return dict.fromkeys(member_id for member_id in away if member_id in update.members)

    @cached_property
    def _present(self) -> list[tuple[int, str]]:
        """The (last arrival, member id) of all other owners, in ascending order."""
        return sorted(
            (self._last_arrival_of(member_id), member_id)
            for member_id, member in self._update.members.items()
            if (member.target or member.assigned or member.revoking) and member_id not in self._away
        )

    def find(self, member: Member, since_arrival: int) -> Iterator[SilentOwner]:
        """Yield the other members that own partitions of this member's topics and may be dead.

        First come the owners that have sent nothing after the heartbeat number ``since_arrival``, and then
        the static members that have left temporarily (are away).
        """
        silent = takewhile(lambda owner: owner[0] <= since_arrival, self._present)
        for owner_id in chain((owner_id for _, owner_id in silent), self._away):
            if owner_id == member.member_id:
                continue
            key = owner_id, member.topics
            if key not in self._rows:
                self._rows[key] = self._describe(self._update.members[owner_id], member.topics)
            if (row := self._rows[key]) is not None:
                yield row

    def _describe(self, owner: Member, subscription: tuple[str, ...]) -> SilentOwner | None:
        """Describe an owner with the subscribed partitions that it owns, is revoking or is due to get. Return
        None if there are none.
        """
        topics = self._update.topics
        names = self._names_by_subscription.get(subscription)
        if names is None:
            names = sorted(resolve(subscription, topics).intersection(topics))
            self._names_by_subscription[subscription] = names

        assignments = owner.assigned, owner.revoking, owner.target
        partitions = {}
        for name in names:
            topic_id, _ = topics[name]
            indices = {index for assignment in assignments for index in assignment.get(topic_id, ())}
            if indices:
                partitions[name] = tuple(sorted(indices))
        if not partitions:
            return None

        return SilentOwner(
            member_id=owner.member_id,
            client_id=owner.client_id,
            host=owner.host,
            session_timeout_ms=owner.session_timeout_ms,
            partitions=partitions,
            is_away=owner.member_id in self._away,
        )
