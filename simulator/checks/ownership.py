"""Checks that each partition has one owner in a group, by comparing the coordinator's assignments with what
the members really consume.

A member that must give up a partition notifies the coordinator once it has stopped consuming. Only then may
the coordinator assign the partition to another member. If a delayed duplicate message or a bug makes it
assign the partition earlier, two members consume it. The clients cannot notice this, but the simulator sees
both sides.
"""

from collections.abc import Callable, Iterable

from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.state.groups import Group, Key, Member, keys_of
from simulator.checks.observed_state import GroupKey, Violation


class Ownership:
    """Checks the partition owners of all groups of a cluster.

    Attributes:
        holds: returns the partitions that the consumer with this member id holds now, or none if the id is
            unknown.
    """

    def __init__(self) -> None:
        self.holds: Callable[[str], Iterable[Key]] = lambda _: ()
        self._last: dict[GroupKey, tuple[int, dict[str, Group]]] = {}
        """The newest state of each ``__groups`` partition that any replica has applied."""
        self._epochs: dict[str, int] = {}

    def applied(self, replica: GroupReplica) -> None:
        """Check the groups after a replica has applied an entry.

        Raises:
            Violation: two members own a partition, the coordinator considers a partition released while a
                member still holds it, or a group's epoch (the generation, for a classic group) has decreased.
        """
        spec, machine = replica.log.spec, replica.machine
        index, before = self._last.get((spec.topic_id, spec.partition), (0, {}))
        if machine.applied_index <= index:
            return
        self._last[spec.topic_id, spec.partition] = machine.applied_index, dict(machine.groups)
        try:
            machine.check_invariants()
        except AssertionError as error:
            raise Violation(f"one owner: {error}") from error
        for group_id, group in machine.groups.items():
            last = self._epochs.get(group_id, 0)
            if group.epoch < last:
                raise Violation(f"generations: group {group_id} went back from epoch {last} to {group.epoch}")
            self._epochs[group_id] = group.epoch
        for group_id, old in before.items():
            new = machine.groups.get(group_id)
            if new is not None and new is not old:
                for member in new.members.values():
                    if member.member_id in old.members:
                        self._check_released(group_id, old.members[member.member_id], member)

    def _check_released(self, group_id: str, old: Member, new: Member) -> None:
        if old is new:
            return
        released = {*keys_of(old.assigned), *keys_of(old.revoking)}
        released.difference_update(keys_of(new.assigned), keys_of(new.revoking))
        kept = released.intersection(self.holds(new.member_id)) if released else ()
        if kept:
            parts = sorted(partition for _, partition in kept)
            raise Violation(
                f"one owner: group {group_id} considers partitions {parts} released, but member "
                f"{new.member_id[:8]} still holds them"
            )
