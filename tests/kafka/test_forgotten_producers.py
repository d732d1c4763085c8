"""Tests for the conditions under which a producer that a partition has forgotten may resume at a nonzero
sequence number.
"""

from types import SimpleNamespace
from typing import Any

from raftlog.errors import Busy, RaftlogError, UnknownProducer
from raftlog.kafka.producer_ids import should_retry_rejected_batch
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import encode_batch

UNKNOWN = UnknownProducer("not known here")


class Replica:
    """A fake partition replica that records which producers are resumed."""

    def __init__(self, error: RaftlogError | None = None) -> None:
        self.now_ms = 1_000_000
        self.host: Any = SimpleNamespace(now_ms=lambda: self.now_ms)
        self.resumed: list[tuple[int, int, int]] = []
        self._error = error

    def resume_producer(self, producer_id: int, epoch: int, sequence: int) -> None:
        if self._error is not None:
            raise self._error
        self.resumed.append((producer_id, epoch, sequence))

    def refuses(self, sequence: int, error: UnknownProducer | Busy = UNKNOWN) -> bool:
        batch = encode_batch([b"v"], None, 5, producer_id=7, producer_epoch=2, base_sequence=sequence)
        return should_retry_rejected_batch(self, BatchHeader.parse(batch), error)  # type: ignore[arg-type]


def test_forgotten_producer_resumes_at_the_lowest_retried_sequence() -> None:
    replica = Replica()
    assert all(replica.refuses(sequence) for sequence in (12, 10, 11, 12))
    assert replica.resumed == []
    assert replica.refuses(10)
    assert replica.resumed == [(7, 2, 10)]


def test_new_producer_does_not_lose_its_delayed_first_batch() -> None:
    replica = Replica()
    assert replica.refuses(0, Busy("too much is in flight"))
    for _ in range(3):
        assert replica.refuses(1)
    assert replica.resumed == []
    replica.now_ms += 30_000  # After 30 s, the broker stops waiting for a retry of the first batch.
    assert replica.refuses(1)
    assert replica.refuses(1)
    assert replica.resumed == [(7, 2, 1)]


def test_forgotten_producer_is_rejected_while_it_cannot_resume() -> None:
    replica = Replica(Busy("wait"))
    assert replica.refuses(5)
    assert replica.refuses(5)
