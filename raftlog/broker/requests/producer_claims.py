"""Verifies that a user really is the producer that its request names.

Requests that commit offsets or finish tasks in a transaction name a producer id and epoch. The log that
handles them remembers both, and rejects older epochs from then on. Any reader can see producer ids in batches
and guess the next ones, and could thus fence other producers. Before a user's request is served, the
coordinator must therefore confirm that the transaction is open, that the group or partitions are enlisted in
it, and that it belongs to a transactional id that the user may write to.

Requests from older releases do not name the transactional id. In that case all coordinators are asked which
one the producer belongs to.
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

_CACHED_OWNERS_MAX: Final = 10_000


class ProducerClaim(NamedTuple):
    """What a request claims about its transaction, which the coordinator must confirm."""

    transactional_id: str
    """The transactional id, or an empty string if the request does not name one."""
    identity: Identity
    partitions: Sequence[Target] = ()
    groups: Sequence[str] = ()


class ProducerClaims:
    """Verifies, for one broker, the producer ids and transactions that users name in their requests.

    Args:
        access: Decides what users may do.
        enlistments: Queries the transaction coordinators.
    """

    def __init__(self, access: AccessControl, enlistments: TransactionEnlistments) -> None:
        self._access = access
        self._enlistments = enlistments
        self._owners: dict[int, str] = {}
        """A cache of the transactional id of each producer id. That mapping changes only among the ids of
        ``log.once``, whose producers make no claims.
        """

    async def confirm(self, client: Client, claim: ProducerClaim) -> None:
        """Raise unless the claimed transaction is open and the user may write to it.

        Raises:
            PermissionDenied: The user may not write in this producer's transactions.
            ProducerFenced, TransactionTimedOut, TransactionAborted, InvalidTransaction,
                UnknownTransactionalId: There is no such transaction.
            Busy: The coordinator does not respond.
        """
        name = claim.transactional_id or await self._find_permitted_transactional_id(
            client, claim.identity.producer_id
        )
        self._access.check(client, Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        # With ``is_classic=True``, the coordinator only checks that the partitions and groups are in the
        # transaction, and does not add them. The producer must have added them itself.
        enlisted = KafkaTransaction(name, is_classic=True)
        await self._enlistments.find_number(enlisted, claim.identity, claim.partitions, claim.groups)

    async def _find_permitted_transactional_id(self, client: Client, producer_id: int) -> str:
        """Return the producer's transactional id if the user may write to it, or raise without
        revealing it.
        """
        need = Operation.WRITE, Resource.TRANSACTIONAL_ID
        if self._access.allows_on_any_resource(client, *need):
            name = self._owners.get(producer_id) or await self._find_owner(producer_id)
            if name and self._access.allows(client, *need, name):
                return name
        raise self._access.denial(client, *need, ANY_NAME)

    async def _find_owner(self, producer_id: int) -> str:
        try:
            owner = await self._enlistments.find_owner(producer_id)
        # Wrap the error, because it may point the client to the leader of a different partition.
        except RaftlogError as error:
            raise Busy(
                f"cannot find the transactional id of producer {producer_id} right now: {error}"
            ) from error
        if owner is None:
            return ""
        if len(self._owners) >= _CACHED_OWNERS_MAX:
            self._owners.clear()
        self._owners[producer_id] = owner.transactional_id
        return owner.transactional_id
