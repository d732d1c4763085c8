"""Finds out whether a user is the producer that it names.

Offsets and ends of tasks in a transaction name a producer's id and epoch, and their log remembers both: it
refuses older epochs from then on. Every reader sees such ids in batches, and can guess the next ones. So
before a user's request is served, the coordinator has to confirm that this transaction is open, that the
group or the partitions take part in it, and that it belongs to a transactional id which the user may write.

Requests of older releases do not name that id. Then all coordinators are asked whose the producer is.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.broker.coordinators.transaction_enlistments import TransactionEnlistments
from raftlog.broker.metadata.access import AccessControl
from raftlog.errors import Busy, RaftlogError
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.security.acls import ANY_NAME, Operation, Resource
from raftlog.security.users import Client
from raftlog.state.transactions import Identity, Target

_REMEMBERED_MAX: Final = 10_000


class ProducerClaim(NamedTuple):
    """What a request says of its transaction."""

    transactional_id: str
    """Empty: it does not say."""
    identity: Identity
    partitions: Sequence[Target] = ()
    groups: Sequence[str] = ()


class ProducerClaims:
    """Checks claims for one broker.

    Args:
        access: decides what users may do.
        enlistments: asks coordinators.
    """

    def __init__(self, access: AccessControl, enlistments: TransactionEnlistments) -> None:
        self._access = access
        self._enlistments = enlistments
        self._owners: dict[int, str] = {}
        """Producer id -> its transactional id, which never changes."""

    async def confirm(self, client: Client, claim: ProducerClaim) -> None:
        """Return if the claim is true.

        Raises:
            PermissionDenied: the user may not write in this producer's transactions.
            ProducerFenced, TransactionTimedOut, TransactionAborted, InvalidTransaction,
                UnknownTransactionalId: there is no such transaction.
            Busy: the coordinator does not answer.
        """
        name = claim.transactional_id or await self._find_own(client, claim.identity.producer_id)
        self._access.check(client, Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        enlisted = KafkaTransaction(name, is_classic=True)  # the producer has enlisted all of it itself
        await self._enlistments.find_number(enlisted, claim.identity, claim.partitions, claim.groups)

    async def _find_own(self, client: Client, producer_id: int) -> str:
        """The transactional id of one of the user's producers. That of somebody else's stays secret."""
        need = Operation.WRITE, Resource.TRANSACTIONAL_ID
        if self._access.allows_somewhere(client, *need):
            name = self._owners.get(producer_id) or await self._find_owner(producer_id)
            if name and self._access.allows(client, *need, name):
                return name
        raise self._access.denial(client, *need, ANY_NAME)

    async def _find_owner(self, producer_id: int) -> str:
        try:
            owner = await self._enlistments.find_owner(producer_id)
        except RaftlogError as error:  # it may name the leader of another partition
            raise Busy(f"nobody can say now whose producer {producer_id} is: {error}") from error
        if owner is None:
            return ""
        if len(self._owners) >= _REMEMBERED_MAX:
            self._owners.clear()
        self._owners[producer_id] = owner.transactional_id
        return owner.transactional_id
