"""A frozen copy of a group member's identity, for sending requests with an outdated epoch."""

from dataclasses import dataclass

from raftlog.client.cluster.coordinators import CommitRequest
from raftlog.client.consumer.group_membership import MemberIdentity


@dataclass(frozen=True, slots=True)
class StaleMember(MemberIdentity):
    """Sends requests with a member's earlier identity. A real client would notice that it is out of date and
    not send them, so this class is needed to test the coordinator's check."""

    epoch: int

    @classmethod
    def of(cls, member: MemberIdentity) -> StaleMember:
        """Take a snapshot of a member."""
        return cls(member.membership, member.member_id, member.order, member.member_epoch)

    async def call(self, make: CommitRequest, *, timeout: float) -> None:
        """As :meth:`raftlog.client.consumer.group_membership.MemberIdentity.call`, with the old identity."""
        cluster, place = self.membership._cluster, self.membership._coordinator
        request = make(place, self.member_id, self.epoch, self.order)
        await cluster.call_leader(place, request, timeout=timeout)
