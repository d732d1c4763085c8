"""Exports metrics through ``ray.util.metrics``, from where each node's agent exposes them to Prometheus.

Ray adds the prefix ``ray_`` to their names. Without Ray's agent (``pip install "ray[default]"``) they are
dropped, and everything else works.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final, TypeAlias

from ray.util.metrics import Counter, Gauge, Histogram

from raftlog.telemetry.catalogue import AGGREGATED_TAG, LATENCY_BOUNDARIES_S, Kind, Metric, Sample
from raftlog.util.turns import TurnBudget

logger = logging.getLogger("raftlog.actors")

SAMPLES_PER_REFRESH: Final = 3
"""The number of sampling rounds between two refreshes of the metrics that need I/O."""

SERIES_PER_METRIC_MAX: Final = 5000
"""The maximum number of distinct series per metric that a process ever reports to Ray. Further series are
merged into one.
"""

_SAMPLE_COST: Final = 20
"""The cost of passing one value to Ray, in the unit of ``util/turns.py``."""

_Instrument: TypeAlias = Counter | Gauge | Histogram
_Series: TypeAlias = tuple[Metric, tuple[str, ...]]
"""Identifies a time series by its metric and the values of its tags."""


class RayMetrics:
    """Publishes metric samples through Ray's counters, gauges and histograms.

    Args:
        tags: Tags that are added to every metric.
    """

    def __init__(self, **tags: str) -> None:
        self._tags = tags
        self._turns = TurnBudget()
        self._instruments: dict[Metric, _Instrument] = {}
        self._totals: dict[_Series, float] = {}
        """The last total reported for each counter series. Ray expects increments, which are computed from
        these.
        """
        self._series: dict[Metric, set[tuple[str, ...]]] = {}
        """The tag values of every series that has been reported to Ray, by metric."""
        self._published_gauges: set[_Series] = set()
        """The gauge series that the previous call set to a non-zero value, which Ray still exposes."""

    async def publish(self, samples: Iterable[Sample]) -> None:
        """Publish the samples to Ray.

        A gauge that no longer has a sample, for example because its consumer group has moved to another
        coordinator, is set to 0. Otherwise Ray would expose its last value forever.
        """
        gauges: dict[_Series, float] = {}
        sampled_totals: dict[_Series, float] = {}
        async for metric, values, tags in self._turns.paced(samples, _SAMPLE_COST):
            instrument = self._instrument(metric)
            # A metric with too many series exports all further ones under one shared set of tags. Several
            # samples can therefore belong to the same exported series, and are merged.
            exported_tags = self._exported_tags(metric, tags)
            if isinstance(instrument, Gauge):
                series = metric, exported_tags
                gauges[series] = metric.merge(gauges.get(series, 0), values[0])
            elif isinstance(instrument, Counter):
                self._add(instrument, metric, total=values[0], tags=tags, exported_tags=exported_tags)
                sampled_totals[metric, tags] = values[0]
            else:
                for value in values:
                    instrument.observe(value, self._tag_dict(metric, exported_tags))

        await self._set_gauges(gauges)
        # ``_add`` keeps each counter's last total in ``_totals``, to compute the next increment. The series
        # with tags of their own (``_series``) are limited in number, but the merged ones are not. Forget the
        # total of a merged series once it has no sample, or the totals would accumulate without limit.
        for metric, tags in self._totals.keys() - sampled_totals.keys():
            if tags not in self._series[metric]:
                del self._totals[metric, tags]

    async def _set_gauges(self, gauges: dict[_Series, float]) -> None:
        """Set these gauges, and reset to 0 those that the previous call set and this one does not."""
        for metric, tags in self._published_gauges - gauges.keys():
            gauges[metric, tags] = 0
        async for (metric, tags), value in self._turns.paced(gauges.items(), _SAMPLE_COST):
            instrument = self._instrument(metric)
            assert isinstance(instrument, Gauge)
            instrument.set(value, self._tag_dict(metric, tags))
        self._published_gauges = {series for series, value in gauges.items() if value}

    def _exported_tags(self, metric: Metric, tags: tuple[str, ...]) -> tuple[str, ...]:
        """Return the tag values under which to report a series to Ray.

        Ray keeps every series in memory for the life of the process. Once a metric has reached the limit, all
        of its new series therefore share one set of tags.
        """
        known = self._series.setdefault(metric, set())
        if tags not in known:
            if len(known) >= SERIES_PER_METRIC_MAX:
                return (AGGREGATED_TAG,) * len(tags)
            known.add(tags)
        return tags

    def _add(
        self,
        counter: Counter,
        metric: Metric,
        total: float,
        tags: tuple[str, ...],
        exported_tags: tuple[str, ...],
    ) -> None:
        previous_total = self._totals.get((metric, tags))
        if previous_total is not None and total < previous_total:
            previous_total = 0.0  # the counter was reset: a topic was recreated, or a group has returned

        # When series are merged because there are too many, the merged series starts at 0. Its total so far
        # was already reported in the individual series.
        if previous_total is None and AGGREGATED_TAG in tags:
            increase = 0.0
        else:
            increase = total - (previous_total or 0)

        if increase > 0:
            counter.inc(increase, self._tag_dict(metric, exported_tags))
        elif previous_total is None:
            # A series must start at 0, or Prometheus misses its first increase. inc() rejects 0.
            begin: Callable[..., None] | None = getattr(counter, "_record", None)
            if begin is not None:
                begin(0, self._tag_dict(metric, exported_tags))
        self._totals[metric, tags] = total

    def _tag_dict(self, metric: Metric, tags: tuple[str, ...]) -> dict[str, str]:
        return {**self._tags, **dict(zip(metric.tags, tags, strict=True))}

    def _instrument(self, metric: Metric) -> _Instrument:
        instrument = self._instruments.get(metric)
        if instrument is None:
            keys = (*self._tags, *metric.tags)
            if metric.kind is Kind.COUNTER:
                instrument = Counter(metric.name, metric.description, keys)
            elif metric.kind is Kind.GAUGE:
                instrument = Gauge(metric.name, metric.description, keys)
            else:
                instrument = Histogram(metric.name, metric.description, list(LATENCY_BOUNDARIES_S), keys)
            self._instruments[metric] = instrument
        return instrument


async def export(
    metrics: RayMetrics,
    interval_s: float,
    sample: Callable[[float], list[Sample]],
    refresh: Callable[[], Coroutine[Any, Any, None]] | None = None,
) -> None:
    """Sample and export metrics until cancelled. Errors are only logged, because a broker must keep running
    without metrics.

    Args:
        metrics: The destination of the samples.
        interval_s: The time between samples.
        sample: Returns all current samples. Its argument is the event loop's lag in seconds.
        refresh: Updates the metrics that need I/O. It is called before every third sample.
    """
    loop = asyncio.get_running_loop()
    sample_count = 0
    due = loop.time() + min(interval_s, 1.0)
    while True:
        # A refresh may take longer than the interval without blocking the loop, which is not a lag.
        due = max(due, loop.time())
        await asyncio.sleep(due - loop.time())
        lag_s = loop.time() - due
        due = loop.time() + interval_s
        try:
            if refresh is not None and sample_count % SAMPLES_PER_REFRESH == 0:
                await refresh()
            await metrics.publish(sample(max(lag_s, 0.0)))
        except Exception:  # an error in Ray or in a sampler may lose metrics, but must not stop the actor
            logger.exception("metrics could not be exported")
        sample_count += 1
