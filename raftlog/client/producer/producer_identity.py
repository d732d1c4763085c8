"""Producer identities: the producer id and epoch by which the cluster tells producers apart (KIP-98).

An idempotent producer gets a producer id from the cluster and keeps it, with one sequence number per
partition. After it is closed, the next producer in the process reuses the identity
(``client.cluster.producer_id_pool``). A transactional producer has a different identity for each transaction
(``transaction_manager``).
"""

from collections.abc import Callable
from typing import Final, Protocol, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity, Lease, PartitionKey
from raftlog.errors import RaftlogError
from raftlog.net.rpc_metadata import InitProducerRequest
from raftlog.net.rpc_records import CommittedBefore

IDLE_S: Final = 3600.0
"""If a producer has not written to a partition for this long, it bumps its epoch before writing there again.

A partition forgets a producer after ``producer_expiry_ms``, and then accepts only sequence number 0. The
producer cannot simply send its next batch and wait for the rejection. If that attempt got no response, for
example because the idle connection had died, the batch might have been written. Resending the batch under a
new epoch could then store it twice.
"""

Obtained: TypeAlias = Callable[[RaftlogError | None], None]
"""A callback that runs on the loop with None once an identity is available, or with the error that prevented
it.
"""


class IdentitySource(Protocol):
    """Supplies producer ids and epochs to a sender. All methods are called on the event loop."""

    transactional: bool
    """True if batches belong to transactions, in which case a failed batch fails its whole transaction."""

    @property
    def previous_commit(self) -> CommittedBefore | None:
        """The previous transaction's commit, if its markers may not have been written yet. Batches carry it
        to the partitions.
        """

    def begin_window(self, view: PartitionView) -> tuple[Identity, int] | None:
        """Return the identity and sequence number to use for a partition, or None if :meth:`obtain` must be
        called first.
        """

    def obtain(self, view: PartitionView, is_wanted: Callable[[], bool], obtained: Obtained) -> None:
        """Start obtaining an identity for this partition.

        Args:
            is_wanted: Returns whether there is still something to send to the partition.
            obtained: Called once, later, with the result.
        """

    def renew(self, identity: Identity | None) -> None:
        """Report that the producer needs a new id or epoch to write to one of its partitions.

        That happens when a batch has failed permanently, or the partition was idle for :data:`IDLE_S`.
        """

    def explain(self, error: BaseException) -> BaseException:
        """Return the error that the user gets for a batch that is about to fail with ``error``."""

    def failed(self, error: BaseException) -> None:
        """Report that a batch has failed permanently."""

    def close(self, sequences: dict[PartitionKey, tuple[Identity, int]] | None) -> None:
        """Release the identity of a closed producer.

        Args:
            sequences: The identity and next sequence number of each partition that the producer wrote to. It
                is None if a failed batch has made these uncertain.
        """


class IdempotentIdentity:
    """The identity of an idempotent producer without transactions.

    Args:
        cluster: The client that requests a producer id.
        timeout_s: The timeout of one attempt.
    """

    transactional = False
    previous_commit: CommittedBefore | None = None

    def __init__(self, cluster: ClusterClient, timeout_s: float) -> None:
        self._cluster = cluster
        self._now_s = cluster.runtime.clock_s
        self._timeout_s = timeout_s
        self._lease: Lease | None = None
        self._waiting: list[tuple[Callable[[], bool], Obtained]] = []

    def begin_window(self, view: PartitionView) -> tuple[Identity, int] | None:
        """Return the identity and the partition's next sequence number, or None if there is no identity
        yet.
        """
        lease = self._lease = self._lease or self._cluster.identities.take()
        if lease is not None and lease.sequences and self._now_s() - lease.began_s > IDLE_S:
            # This producer reuses the producer id and the sequence numbers of a closed producer. After
            # IDLE_S, the brokers may have forgotten those sequence numbers, so switch to a new epoch, in
            # which they start from 0.
            self.renew(lease.identity)
            lease = self._lease
        if lease is None:
            return None
        return lease.identity, lease.sequences.pop((view.topic_id, view.index), 0)

    def obtain(self, view: PartitionView, is_wanted: Callable[[], bool], obtained: Obtained) -> None:
        """Request a producer id from the cluster, retrying for as long as a partition needs one."""
        self._waiting.append((is_wanted, obtained))
        if len(self._waiting) == 1:
            self._cluster.keep_running(self._obtain)

    async def _obtain(self) -> None:
        """Request a producer id, retrying while any partition still has something to send.

        Then call the callback of each waiting partition, with the permanent error if there was one.
        """
        error: RaftlogError | None = None
        while any(is_wanted() for is_wanted, _ in self._waiting):
            try:
                response = await self._cluster.call_any(InitProducerRequest(), timeout=self._timeout_s)
            except RaftlogError as failure:
                if failure.retriable:
                    self._cluster.last_error = failure  # reported as the cause of a DeliveryTimeout
                    continue
                error = failure
            else:
                self._lease = Lease(Identity(response.producer_id, response.epoch), self._now_s())
            break

        waiting = self._waiting
        self._waiting = []
        for _, obtained in waiting:
            obtained(error)

    def renew(self, identity: Identity | None) -> None:
        """Continue under the next epoch, in which sequences begin at 0."""
        if self._lease is not None and self._lease.identity == identity:
            renewed = identity.renewed()
            self._lease = None if renewed is None else Lease(renewed, self._now_s())

    def explain(self, error: BaseException) -> BaseException:
        """Return a failed batch's error unchanged."""
        return error

    def failed(self, error: BaseException) -> None:
        """Do nothing: other batches are not affected."""

    def close(self, sequences: dict[PartitionKey, tuple[Identity, int]] | None) -> None:
        """Give the identity back to the pool, for the next producer."""
        lease = self._lease
        self._lease = None
        if lease is None or sequences is None:
            return
        for partition_key, (identity, sequence) in sequences.items():
            if identity == lease.identity:
                lease.sequences[partition_key] = sequence
        self._cluster.identities.give_back(lease)
