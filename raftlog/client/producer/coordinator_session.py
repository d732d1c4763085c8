"""What a transactional producer knows about its standing with the transaction coordinator."""

from typing import Final

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.net.rpc_records import CommittedBefore

TIMEOUT_MIN_S: Final = 0.001
"""The timeout of a request whose deadline has already passed. It is still sent once."""


class CoordinatorSession:
    """The values that all requests of a producer's transactions carry. Changed only on the event loop.

    Args:
        transactional_id: Identifies the producer across restarts.
        request_timeout_s: The timeout for requests that have none of their own.
    """

    def __init__(self, transactional_id: str, request_timeout_s: float) -> None:
        self.transactional_id = transactional_id
        self.request_timeout_s = request_timeout_s
        self.coordinator: PartitionView
        """The partition of ``__transactions`` whose leader is the coordinator."""
        self.identity = Identity(-1, -1)
        """The producer id and epoch of the current or the next transaction."""
        self.may_be_open = False
        """True if the coordinator may have an open transaction. In state READY, this is the next transaction,
        which the last commit began in advance.
        """
        self.confirmed_ms = 0
        """The wall-clock time of the last confirmation by the coordinator that the transaction is open. The
        time is taken when the request was sent.
        """
        self.previous_commit: CommittedBefore | None = None
        """The previous transaction's commit, if that commit also began this transaction. See
        :class:`raftlog.client.producer.producer_identity.IdentitySource`.
        """
