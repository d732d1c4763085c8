"""Decides whether a read with ``until="end"`` is complete, and explains what an incomplete one lacks.

``read_ends`` finds the offset at which the read ends in each partition. Without a group, the read is complete
once it has reached those offsets. A group's member reads only its own share of the partitions, and leaves the
others to their owners, which may be dead. It therefore begins a *roll call*: the coordinator reports each
other owner of the member's topics until a new heartbeat has arrived from it. A dead owner is reported until
its session expires, and its partitions then move to the remaining members.
"""

import logging
from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.client.cluster.handle import listed
from raftlog.client.cluster.waiting import Deadline
from raftlog.client.consumer.assigned_partition import AssignedPartition
from raftlog.client.consumer.core import ConsumerCore
from raftlog.errors import IncompleteRead, UnknownTopic
from raftlog.net.rpc_groups import SilentOwner
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

QUIET_WAIT_S: Final = 4.0
"""A read logs that it waits for an owner only after this time, because a live Kafka client may take three
seconds to send its next heartbeat.
"""


class BoundedRead:
    """One bounded read of a consumer, which begins when this object is created."""

    def __init__(self, core: ConsumerCore) -> None:
        self._core = core
        self._member = None if core.rebalance is None else core.rebalance.member
        self._roll_call = 0 if self._member is None else self._member.begin_roll_call()
        self._warning_deadlines: dict[str, Deadline] = {}
        """The time at which to log the wait for each silent owner, by member id."""

    def may_end(self, *, has_read_own_partitions: bool) -> bool:
        """Return whether the read has nothing left to wait for, and log the owners that keep it incomplete.

        Args:
            has_read_own_partitions: Whether the reader has reached the end of the partitions that it holds.

        Raises:
            UnknownTopic: The group has revoked unfinished partitions, because their topic was deleted.
        """
        # A consumer without a group has no other members to wait for.
        member = self._member
        if member is None:
            return has_read_own_partitions

        self._check_no_topic_deleted()
        if not has_read_own_partitions:
            return False

        # The other partitions are left to their owners, which may be dead. The coordinator lists each owner
        # as silent until it has sent a heartbeat since this read began (the "roll call"). None means that the
        # coordinator has not responded yet.
        owners = member.silent_owners(self._roll_call)
        if owners is None:
            return False

        self._log_wait(owners)
        # Also wait while a rebalance is incomplete or not yet applied, because it may bring this consumer
        # more partitions. The event loop writes the owners last, so these two flags are at least as new as
        # ``owners``.
        return not owners and member.has_full_assignment and not member.has_change

    def _check_no_topic_deleted(self) -> None:
        removed = self._core.assignment.removed_unfinished
        deleted = {view for view in removed if view.deleted}
        if deleted:
            removed -= deleted
            raise UnknownTopic(
                f"the read{self._core.about()} lacks the rest of {listed(sorted(map(str, deleted)))}, whose "
                "topic was deleted",
                hint="if the topic was created again, read again to get its records",
            )

    def _log_wait(self, awaited: Sequence[SilentOwner]) -> None:
        """Log each group member for whose heartbeat the read has been waiting longer than QUIET_WAIT_S."""
        earlier = self._warning_deadlines
        self._warning_deadlines = {
            owner.member_id: earlier.get(owner.member_id) or self._core.deadline(QUIET_WAIT_S)
            for owner in awaited
        }

        for owner in awaited:
            if self._warning_deadlines[owner.member_id].over():
                # Log each owner only once.
                self._warning_deadlines[owner.member_id] = self._core.deadline(None)
                log.warning(
                    "the read%s waits, because %s. If that member is dead, its partitions move to the others "
                    "within %g s",
                    self._core.about(),
                    _describe_owner(owner),
                    owner.session_timeout_ms / 1000,
                )

    def check_complete(self, idle_timeout: float | None) -> None:
        """Raise IncompleteRead after ``idle_timeout``, unless only paused partitions are unfinished."""
        partitions = self._core.assignment.partitions.values()
        is_finished = all(partition.paused or partition.has_reached_stop_offset for partition in partitions)
        if not self.may_end(has_read_own_partitions=is_finished):
            raise IncompleteRead(
                f"the read{self._core.about()} is incomplete after idle_timeout={idle_timeout:g}: "
                + "; ".join(self._describe_unfinished_parts()),
                hint="read again, or pass a longer idle_timeout or none",
            )

    def _describe_unfinished_parts(self) -> Iterator[str]:
        """Yield a phrase for each part of the topics that the read has not finished."""
        unread_by_reason = self._unread_partitions_by_reason()
        for reason, partitions in unread_by_reason.items():
            yield f"it lacks {listed(partitions)}, {reason}"

        member = self._member
        if member is None:
            return
        # These are the other members that own partitions and have sent no heartbeat since this read began.
        owners = member.silent_owners(self._roll_call)
        yield from map(_describe_owner, owners or ())
        if owners is None:
            yield "it may lack any partition that it does not hold, because the coordinator has not responded"
        # If nothing above explains why the read is unfinished, a rebalance is the only cause that is left.
        elif not (owners or unread_by_reason) or not member.has_full_assignment:
            yield "it may lack any partition that it does not hold, because the group is still rebalancing"

    def _unread_partitions_by_reason(self) -> dict[str, list[str]]:
        """Name the consumer's own partitions that have not been read to the end, grouped by the reason."""
        by_reason: dict[str, list[str]] = {}
        for _, partition in sorted(self._core.assignment.partitions.items()):
            if not (partition.paused or partition.has_reached_stop_offset):
                if partition.position is None:
                    name = f"{partition.view}"
                else:
                    name = f"{partition.view} from offset {partition.position}"
                by_reason.setdefault(self._explain(partition), []).append(name)
        return by_reason

    def _explain(self, partition: AssignedPartition) -> str:
        cluster = self._core._cluster.name
        if partition.position is None and self._member is not None:
            return (
                "for which it has not received the group's offset, as happens while an open transaction "
                f"includes that offset (see {shell_command('raftlog transactions list', cluster=cluster)})"
            )
        health = shell_command("raftlog health", cluster=cluster)
        return f"whose records the brokers have not delivered in time (see {health})"


def _describe_owner(owner: SilentOwner) -> str:
    places = [f"{topic}[{index}]" for topic, indices in owner.partitions.items() for index in indices]
    if owner.is_away:
        state = "is a static member that is away"
    else:
        state = "has sent no heartbeat since the read began"
    return f"the owner of {listed(places)} (client {owner.client_id!r} on {owner.host!r}) {state}"
