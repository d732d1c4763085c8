"""Limits the number of time series of each metric, by merging series."""

from collections.abc import Iterable, Sequence

from raftlog.telemetry.catalogue import AGGREGATED_TAG, Metric, Sample


class SeriesLimiter:
    """Collects samples, and keeps at most ``series_max`` series of each metric.

    While a metric has more, the values of its tags are replaced by ``AGGREGATED_TAG``, one tag at a time
    starting with the last. Series that become identical are merged (:meth:`Metric.merge`). That happens while
    the samples are added, so no step takes longer because there are many.
    """

    def __init__(self, series_max: int) -> None:
        self._series_max = series_max
        self._series: dict[Metric, dict[tuple[str, ...], Sequence[float]]] = {}
        self._merged_tags: dict[Metric, int] = {}
        """How many of each metric's last tags are replaced. Metrics without any are omitted."""

    def add(self, sample: Sample) -> None:
        """Add the sample of one series."""
        metric, values, tags = sample
        series = self._series.setdefault(metric, {})
        merged_tags = self._merged_tags.get(metric, 0)
        if merged_tags:
            _merge_into(series, sample, merged_tags)
        else:
            series[tags] = values

        while len(series) > self._series_max and merged_tags < len(tags):
            merged_tags += 1
            separate = series
            series = {}
            for tags, values in separate.items():
                _merge_into(series, Sample(metric, values, tags), merged_tags)
            self._series[metric] = series
            self._merged_tags[metric] = merged_tags

    def has_room_for(self, series_count: int) -> bool:
        """Return whether a metric can have this many series without being merged."""
        return series_count <= self._series_max

    def samples(self) -> list[Sample]:
        """Return a sample for each remaining series."""
        return [
            Sample(metric, values, tags)
            for metric, series in self._series.items()
            for tags, values in series.items()
        ]


def limit_series(samples: Iterable[Sample], series_max: int) -> list[Sample]:
    """Limit each tagged metric to ``series_max`` series, as :class:`SeriesLimiter` does."""
    limiter = SeriesLimiter(series_max)
    for sample in samples:
        limiter.add(sample)
    return limiter.samples()


def _merge_into(series: dict[tuple[str, ...], Sequence[float]], sample: Sample, merged_tags: int) -> None:
    """Add a sample to the series that it belongs to if its last ``merged_tags`` tags are replaced."""
    metric, values, tags = sample
    key = tags[:-merged_tags] + (AGGREGATED_TAG,) * merged_tags
    (before,) = series.get(key, (0,))
    series[key] = (metric.merge(before, sum(values)),)
