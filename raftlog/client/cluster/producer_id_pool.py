"""A pool of producer ids for reuse.

A producer that closes without failures returns its producer id to the pool, together with the next sequence
number for each partition. The next producer in the process reuses it. Thousands of short-lived producers,
such as one per Ray task, therefore do not need thousands of ids, each of which the partitions would have to
remember for a day. An id belongs to one producer at a time, and a forked child inherits none from its parent.
"""

import os
from typing import Final, NamedTuple, Protocol, TypeAlias
from weakref import WeakValueDictionary

EPOCH_MAX: Final = 2**15 - 1
LEASES_MAX: Final = 64
"""The maximum number of unused producer ids that a process keeps per cluster."""

PartitionKey: TypeAlias = tuple[bytes, int]
"""A partition: (topic id, index)."""


class Identity(NamedTuple):
    """The producer id and epoch of an idempotent producer, which partitions use to detect duplicate
    batches.
    """

    producer_id: int
    epoch: int

    def renewed(self) -> Identity | None:
        """Return the identity with the next epoch, which fences this one, or None if the epochs are
        exhausted.
        """
        return Identity(self.producer_id, self.epoch + 1) if self.epoch < EPOCH_MAX else None


class Lease:
    """A producer id and epoch, with the next sequence number for each partition that it has written to."""

    __slots__ = ("began_s", "identity", "sequences")

    def __init__(self, identity: Identity, began_s: float) -> None:
        self.identity = identity
        self.began_s = began_s
        """When the producer epoch began, on the monotonic clock."""
        self.sequences: dict[PartitionKey, int] = {}


class Transactional(Protocol):
    """A producer's manager of transactions."""

    @property
    def _identity(self) -> Identity: ...


class ProducerIdPool:
    """A thread-safe pool of producer identities that are not currently in use. It also knows the identities
    that the transactions of its process use.
    """

    def __init__(self) -> None:
        self._free: list[Lease] = []
        self.transactional: Final = WeakValueDictionary[int, Transactional]()
        """The managers that have written in a transaction, by producer id."""

    def is_own_transaction(self, identity: Identity) -> bool:
        """Return whether this is the identity of a transaction that is open in this process."""
        manager = self.transactional.get(identity.producer_id)
        return manager is not None and manager._identity == identity

    def take(self) -> Lease | None:
        """Remove and return the producer id that was most recently put into the pool, or None if the pool is
        empty.
        """
        try:
            return self._free.pop()
        except IndexError:
            return None

    def give_back(self, lease: Lease) -> None:
        """Return an identity to the pool, for the next producer to reuse."""
        if len(self._free) < LEASES_MAX:
            self._free.append(lease)

    def clear(self) -> None:
        """Discard all producer ids in the pool."""
        self._free.clear()
        self.transactional.clear()


_pools: dict[str, ProducerIdPool] = {}


def process_pool(cluster_id: str) -> ProducerIdPool:
    """Return the pool that all Logs of this process share for a cluster."""
    return _pools.setdefault(cluster_id, ProducerIdPool())


def _after_fork_in_child() -> None:
    for pool in _pools.values():
        pool.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
