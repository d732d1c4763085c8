"""Decides how many workers ``log.process`` should have. This module does no I/O and reads no clock."""

from collections import deque
from typing import Final, NamedTuple

GROW_AFTER_S: Final = 30.0
GROW_ABOVE: Final = 0.8
SHRINK_AFTER_S: Final = 300.0
SHRINK_BELOW: Final = 0.6
LOADING_TIMES: Final = 10
"""A pool shrinks only after this many times the loading time, so that reloading cannot dominate its work."""


class Sample(NamedTuple):
    """What the supervisor has observed since the previous sample."""

    seconds: float
    lag: int
    workers_max: int | None
    """The number of workers that can share the work, or None if there is no limit."""
    running: int
    loading: int
    unplaced: int
    """The number of workers that are waiting for a node, or for the backoff after a failure."""
    busy: float
    """The sum of the fractions of time for which the running workers were busy."""
    records: int
    loading_s: float
    """How long the latest worker took to load."""


class Decision(NamedTuple):
    """A new number of workers, and the reason for it."""

    workers: int
    reason: str


class Autoscaler:
    """Grows a pool quickly while it falls behind, and shrinks it slowly.

    Args:
        minimum: the smallest number of workers.
        maximum: the largest number of workers.
        records_per_worker: how many records a worker's calls can hold at once. A live topic always has that
            much lag, so only lag beyond it means that records are waiting.
    """

    def __init__(self, minimum: int, maximum: int, records_per_worker: int) -> None:
        self._minimum = minimum
        self._maximum = maximum
        self._records_per_worker = records_per_worker
        self._samples_while_behind: deque[Sample] = deque()
        """The latest consecutive samples in which records were waiting, covering at most GROW_AFTER_S."""
        self._spare_s = 0.0
        """For how long the pool could have done without one of its workers."""

    def decide(self, sample: Sample) -> Decision | None:
        """Take a sample into account, and return a decision if the number of workers should change."""
        if sample.loading or sample.unplaced:
            decision = self._cancel_unplaced(sample)
        elif not sample.running:
            decision = Decision(1, f"{sample.lag:,} records are waiting") if sample.lag else None
        else:
            decision = self._grow(sample) or self._shrink(sample)
            if decision is None:
                return None

        # The pool is changing or empty, so the observation periods begin again.
        self._samples_while_behind.clear()
        self._spare_s = 0.0
        return decision

    def _is_behind(self, sample: Sample) -> bool:
        return sample.lag > sample.running * self._records_per_worker

    def _cancel_unplaced(self, sample: Sample) -> Decision | None:
        wanted = max(sample.running + sample.loading, self._minimum)
        if self._is_behind(sample) or wanted >= sample.running + sample.loading + sample.unplaced:
            return None
        return Decision(wanted, "the lag is gone, so the workers that have not started are not needed")

    def _grow(self, sample: Sample) -> Decision | None:
        """Return a decision to add workers if they have been behind and busy for ``GROW_AFTER_S``, or else
        None.

        The pool at most doubles.
        """
        # These are the latest consecutive samples in which records were waiting.
        behind = self._samples_while_behind
        if not self._is_behind(sample):
            behind.clear()
            return None

        behind.append(sample)
        seconds = sum(earlier.seconds for earlier in behind)
        if seconds < GROW_AFTER_S:
            return None

        busy_fraction = sum(earlier.busy * earlier.seconds for earlier in behind) / seconds / sample.running
        # Drop the oldest sample, so that the next call looks at a period of about the same length.
        behind.popleft()
        wanted = min(2 * sample.running, self._maximum, sample.workers_max or self._maximum)
        if busy_fraction <= GROW_ABOVE or wanted <= sample.running:
            return None
        return Decision(
            wanted, f"the lag is {sample.lag:,}, and they were {busy_fraction:.0%} busy for {seconds:.0f} s"
        )

    def _shrink(self, sample: Sample) -> Decision | None:
        others = sample.running - 1
        if others:
            is_spare = sample.busy < SHRINK_BELOW * others
        else:  # the last worker goes only if there is nothing to do at all
            is_spare = not (sample.records or sample.lag)
        self._spare_s = self._spare_s + sample.seconds if is_spare else 0.0

        if others < self._minimum or self._spare_s < max(SHRINK_AFTER_S, LOADING_TIMES * sample.loading_s):
            return None
        if others:
            reason = f"the others would have been under {SHRINK_BELOW:.0%} busy"
        else:
            reason = "no record arrived"
        return Decision(others, f"{reason} for {self._spare_s:.0f} s")
