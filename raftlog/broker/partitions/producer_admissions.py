"""Decides which transactions of Kafka clients may write to a partition.

A Kafka client's batch does not say which transaction it belongs to. If it arrives after its transaction has
ended, it must not open a new one, which would never be ended. Before the leader accepts the first batch of a
transaction, it therefore asks the coordinator which transaction is open and whether it includes the
partition. The producer's later batches wait behind the first, in order. The leader then logs
``AdmitProducer``, unless this is the epoch's first transaction, followed by the batches::

    client                       leader of the partition                     coordinator
      | Produce (7, 0), seq 5       |                                            |
      |---------------------------->| which transaction of (7, 0) is open?       |
      | Produce (7, 0), seq 6       |------------------------------------------->|
      |---------------------------->|<---------------------------- number 3 -----|
      |                             | logs AdmitProducer (7, 0) 3, seq 5, seq 6

There is a race: a marker that arrives during the request may end the very transaction that the response
names. Such a marker invalidates the response, and the leader asks again. An admission lasts until the
producer's next marker or the end of the leadership.
"""

from collections.abc import Callable

from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.replication.replica import Done
from raftlog.errors import RaftlogError
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.record.frame import Buffer
from raftlog.state.transactions import Identity


class _WaitingBatches:
    """Batches that are waiting for the coordinator's response about their producer."""

    __slots__ = ("batches", "is_invalidated")

    def __init__(self) -> None:
        self.batches: list[tuple[Buffer, Done, bool]] = []
        self.is_invalidated = False
        """True if a transaction marker arrived after the coordinator was asked, which invalidates its
        response.
        """


class ProducerAdmissions:
    """Tracks the Kafka producers whose transactions one leader has admitted, and those waiting for admission.

    Args:
        replica: the leader replica.
        admit: lets a producer begin or continue the transaction with the given number.
        append: appends a batch whose record count is verified. Its last argument is ``keyed``, as for
            ``produce``.
    """

    def __init__(
        self,
        replica: RecordReplica,
        admit: Callable[[Identity, int], None],
        append: Callable[[Buffer, Done, bool], None],
    ) -> None:
        self._replica = replica
        self._admit = admit
        self._append = append
        self._admitted_producers: set[Identity] = set()
        self._waiting_by_producer: dict[Identity, _WaitingBatches] = {}

    def is_admitted(self, identity: Identity) -> bool:
        """Return whether this producer's batches may be appended without asking the coordinator."""
        return identity in self._admitted_producers

    def is_awaiting_coordinator(self, identity: Identity) -> bool:
        """Return whether a request to the coordinator about this producer is in flight."""
        return identity in self._waiting_by_producer

    def append_later(
        self, identity: Identity, batch: Buffer, done: Done, transaction: KafkaTransaction, *, keyed: bool
    ) -> None:
        """Append the batch once the coordinator has confirmed its transaction. ``keyed`` means that all
        records are known to have keys.
        """
        waiting = self._waiting_by_producer.get(identity)
        if waiting is None:
            waiting = _WaitingBatches()
            self._waiting_by_producer[identity] = waiting
            self._replica.host.spawn(self._request_admission(identity, transaction, waiting))
        waiting.batches.append((batch, done, keyed))

    async def _request_admission(
        self, identity: Identity, transaction: KafkaTransaction, waiting: _WaitingBatches
    ) -> None:
        """Ask the coordinator which transaction of a producer is open, and admit the producer to this
        partition. Then append its ``waiting`` batches in order, or fail them all with the error.
        """
        spec = self._replica.log.spec
        enlistments = self._replica.host.enlistments
        target = spec.topic_id, spec.partition
        refusal: RaftlogError | None = None

        try:
            # A marker that arrives during the request may end the transaction that the response names, so ask
            # again in that case.
            while True:
                waiting.is_invalidated = False
                number = await enlistments.find_number(transaction, identity, (target,))
                if not waiting.is_invalidated:
                    break
            if self._waiting_by_producer.get(identity) is waiting:
                self._admit(identity, number)
                self._admitted_producers.add(identity)
        except RaftlogError as error:
            refusal = error

        if self._waiting_by_producer.get(identity) is not waiting:
            return  # leadership has ended, and stopped_serving() has already failed these batches
        del self._waiting_by_producer[identity]
        for batch, done, keyed in waiting.batches:
            try:
                if refusal is not None:
                    raise refusal
                self._append(batch, done, keyed)
            except RaftlogError as error:
                done(None, error)

    def on_marker(self, identity: Identity) -> None:
        """Revoke a producer's admission, or invalidate the pending request, because one of its transactions
        has ended.
        """
        self._admitted_producers.discard(identity)
        waiting = self._waiting_by_producer.get(identity)
        if waiting is not None:
            waiting.is_invalidated = True

    def stopped_serving(self, error: RaftlogError) -> None:
        """Fail all waiting batches with ``error``, because the replica is no longer the leader."""
        self._admitted_producers.clear()
        all_waiting = self._waiting_by_producer
        self._waiting_by_producer = {}
        for waiting in all_waiting.values():
            for _, done, _ in waiting.batches:
                done(None, error)
