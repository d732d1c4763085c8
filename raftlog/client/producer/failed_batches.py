"""Keeps the failures that a producer's next ``flush`` or ``close`` has to report."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.client.producer.delivery import Completion
from raftlog.errors import DeliveryFailed

FAILED_KEPT_MIN: Final = 32
"""The list of failed batches is pruned only once it has this many entries."""
FAILURES_LISTED_MAX: Final = 100
FAILED_KEPT_MAX: Final = 10_000
"""Of older failed batches, only the number of unchecked records is kept. A program that reads its errors
through ObjectRefs may never flush.
"""


class _Failure(NamedTuple):
    number: int
    """The failure's serial number. The first one has number 1."""
    batch: Completion
    merged_count: int = 0
    """How many unchecked records have failed in later batches, for which this entry stands too."""

    @property
    def unchecked_count(self) -> int:
        return self.batch.unobserved_failures() + self.merged_count

    def __str__(self) -> str:
        batch = self.batch
        return f"{batch.topic}[{batch.partition}]: {type(batch.error).__name__}: {batch.error}"


class FailedBatches:
    """The failed batches that no ``flush`` has reported.

    The event loop adds batches, and any thread may report them. If a thread is interrupted before reporting
    them, the next flush reports them. A user who checks every delivery may never flush, so batches whose
    results were all checked are pruned. Pruning happens each time the list has doubled, so the amortised cost
    per batch is constant.
    """

    def __init__(self) -> None:
        self._batches: list[_Failure] = []
        self._prune_at = FAILED_KEPT_MIN
        self._count = 0
        self._reported_count = 0

    def add(self, batch: Completion) -> None:
        """Add a failed batch."""
        if len(self._batches) >= self._prune_at:
            self._prune()
        self._count += 1
        self._batches.append(_Failure(self._count, batch))

    def _prune(self) -> None:
        """Keep the failures that ``flush`` has to raise, and merge the oldest ones if there are too many."""
        kept = [failure for failure in self._unreported() if failure.unchecked_count]
        if len(kept) > FAILED_KEPT_MAX:
            # The program is most likely to check the newest deliveries yet, so those stay separate.
            first, *others = kept[: len(kept) - FAILED_KEPT_MAX + 1]
            merged_count = first.merged_count + sum(failure.unchecked_count for failure in others)
            # With the last number, the entry survives a concurrent flush that has seen only the first ones.
            kept[: len(others) + 1] = [_Failure(others[-1].number, first.batch, merged_count)]

        self._batches = kept
        self._prune_at = max(2 * len(kept), FAILED_KEPT_MIN)

    def _unreported(self) -> list[_Failure]:
        reported_count = self._reported_count
        # Iterate over a copy, because the loop may append meanwhile.
        return [failure for failure in list(self._batches) if failure.number > reported_count]

    def has_unreported(self) -> bool:
        """Return whether a batch has failed and no ``flush`` has reported it yet."""
        return self._count > self._reported_count

    def report(self) -> None:
        """Report each failure once, unless the user has checked the record's result.

        Raises:
            DeliveryFailed: Records have failed.
        """
        failures = self._unreported()
        if not failures:
            return

        error = _delivery_failed(failures)
        # Mark the failures only now, so that the next flush reports them if this thread is interrupted
        # earlier.
        self._reported_count = failures[-1].number
        if error is not None:
            raise error


def _delivery_failed(failures: Sequence[_Failure]) -> DeliveryFailed | None:
    texts: list[str] = []
    count = 0
    for failure in failures:
        unobserved = failure.unchecked_count
        if unobserved:
            texts += [str(failure)] * min(unobserved, FAILURES_LISTED_MAX - len(texts))
            count += unobserved

    if not count:
        return None
    return DeliveryFailed(
        f"{count} of the records sent were not delivered; the first failed at {texts[0]}",
        failures=texts,
        count=count,
    )
