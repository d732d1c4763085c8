"""Checks that no partition reopens a completed transaction, by comparing the coordinators' state with the
open transactions of the partitions.

A coordinator considers a transaction complete once all its partitions have the marker. If a delayed batch
reopened the transaction in a partition, nothing would end it, and read_committed consumers would be blocked
there until the producer's next abort.
"""

from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from simulator.checks.observed_state import GroupKey, Violation


class TransactionEnds:
    """Checks the transactions of all partitions of a cluster."""

    def __init__(self) -> None:
        self._complete: dict[int, tuple[int, int]] = {}
        """The (epoch, number) of the last completed transaction, by producer id."""
        self._seen: dict[GroupKey, int] = {}
        """The newest index of each partition that any replica has applied."""

    def applied(self, replica: TransactionReplica | PartitionReplica) -> None:
        """Check a partition after a replica has applied an entry. For a coordinator, record its completed
        transactions.

        Raises:
            Violation: a transaction is open in the partition although its coordinator has completed it.
        """
        spec, machine = replica.log.spec, replica.machine
        if machine.applied_index <= self._seen.get((spec.topic_id, spec.partition), 0):
            return
        self._seen[spec.topic_id, spec.partition] = machine.applied_index
        if isinstance(replica, TransactionReplica):
            for transaction in replica.machine.transactions.values():
                ended = transaction.ended
                if ended is not None and ended.is_complete:
                    last = ended.identity.epoch, ended.number
                    known = self._complete.get(ended.identity.producer_id, last)
                    self._complete[ended.identity.producer_id] = max(known, last)
            for _, producer_id, epoch in replica.machine.committed_once.commits():
                self._complete[producer_id] = max(self._complete.get(producer_id, (epoch, 0)), (epoch, 0))
            return
        for producer_id, opened in replica.machine.open.items():
            if (opened.epoch, opened.number) <= self._complete.get(producer_id, (-1, 0)):
                raise Violation(
                    f"ends of transactions: transaction {opened.number} of producer {producer_id}, epoch "
                    f"{opened.epoch}, is complete, but still open in {spec.topic}/{spec.partition} since "
                    f"offset {opened.first_offset}"
                )
