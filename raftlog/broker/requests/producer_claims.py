"""Verifies that a user really is the producer that its request names.

Requests that commit offsets or finish tasks in a transaction name a producer id and epoch. The log that
handles them remembers both, and rejects older epochs from then on. Any reader can see producer ids in batches
and guess the next ones, and could thus fence other producers. Before a user's request is served, the
coordinator must therefore confirm that the transaction is open, that the group or partitions are enlisted in
it, and that it belongs to a transactional id that the user may write to.
"""

from collections.abc import Sequence
from typing import NamedTuple

from raftlog.broker.coordinators.transaction_enlistments import TransactionEnlistments
from raftlog.broker.metadata.access import AccessControl
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import Client
from raftlog.state.transactions import Identity, Target


class ProducerClaim(NamedTuple):
    """What a request claims about its transaction, which the coordinator must confirm."""

    transactional_id: str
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

    async def confirm(self, client: Client, claim: ProducerClaim) -> None:
        """Raise unless the claimed transaction is open and the user may write to it.

        Raises:
            PermissionDenied: The user may not write in this producer's transactions.
            ProducerFenced, TransactionTimedOut, TransactionAborted, InvalidTransaction,
                UnknownTransactionalId: There is no such transaction.
            Busy: The coordinator does not respond.
        """
        name = claim.transactional_id
        self._access.check(client, Operation.WRITE, Resource.TRANSACTIONAL_ID, name)
        # With ``is_classic=True``, the coordinator only checks that the partitions and groups are in the
        # transaction, and does not add them. The producer must have added them itself.
        enlisted = KafkaTransaction(name, is_classic=True)
        await self._enlistments.find_number(enlisted, claim.identity, claim.partitions, claim.groups)
