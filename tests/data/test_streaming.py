"""Tests streaming in micro-batches on a real Ray cluster."""

from __future__ import annotations

import threading
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftlog
from raftlog.data import streaming
from raftlog.data.spans import Span
from raftlog.data.streaming import limit_spans
from raftlog.errors import ConfigError, StaleOffsets
from tests.data.data_kit import fill, numbers, positions, rows


def span(partition: int, records: int, size: float) -> Span:
    return Span("t", b"id", partition, 5, 5 + records, memory_bytes=size)


@given(
    st.lists(st.tuples(st.integers(0, 1000), st.sampled_from([0.0, 10.0, 1e4])), max_size=8),
    st.integers(1, 2000),
    st.integers(1, 10**6),
)
def test_batch_respects_its_limits_and_always_makes_progress(
    sizes: list[tuple[int, float]], rows_max: int, bytes_max: int
) -> None:
    spans = [span(number, *size) for number, size in enumerate(sizes)]
    taken = limit_spans(spans, rows_max, bytes_max)
    assert [each.start for each in taken] == [each.start for each in spans]
    for before, after in zip(spans, taken, strict=True):
        assert after.start <= after.end <= before.end
        assert (after.end > after.start) == (before.end > before.start)
    some = sum(each.end > each.start for each in taken)
    assert sum(each.end - each.start for each in taken) <= max(rows_max, some) + some
    largest = max((each.memory_bytes for each in taken), default=0.0)
    assert sum(each.size for each in taken) <= bytes_max + some * (largest + 1)


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
class TestStream:
    """These tests run on a real Ray cluster."""

    def write(self, batch: Any, topic: str, group: str, log: raftlog.Log) -> None:
        commit = (group, raftlog.offsets_of(batch))
        raftlog.write_topic(batch, topic, value="value", key="key", commit=commit, log=log)

    def test_stops_and_resumes_without_loss_or_duplicates(self, log: raftlog.Log) -> None:
        fill(log, "endless", range(1000), partitions=3)
        log.create_topic("endless-out", partitions=2)
        sizes = []
        stream = raftlog.stream("endless", group="e", max_rows=200, log=log)
        for batch in stream:
            sizes.append(batch.count())
            self.write(batch, "endless-out", "e", log)
            if len(sizes) == 2:
                stream.stop()
        assert len(sizes) == 2
        assert all(150 < size <= 200 for size in sizes)
        for batch in raftlog.stream("endless", group="e", max_rows=300, log=log):
            self.write(batch, "endless-out", "e", log)
            break
        left = next(raftlog.stream("endless", group="e", log=log))
        assert left.count() > 0, "the stopped streams should have left some records unread"
        fill(log, "endless", range(1000, 1100))
        for batch in raftlog.stream("endless", group="e", until="end", log=log):
            self.write(batch, "endless-out", "e", log)
        assert numbers(log, "endless-out") == [*range(1100)]
        assert list(raftlog.stream("endless", group="e", until="end", log=log)) == []

    def test_offsets_for_other_sinks_are_committed_when_the_next_batch_is_requested(
        self, log: raftlog.Log
    ) -> None:
        fill(log, "other", range(100))
        seen = []
        stream = raftlog.stream("other", group="o", max_rows=40, until="end", columns=["value"], log=log)
        for batch in stream:
            done = positions(log, "o", [("other", 0)]).get(("other", 0), 0)
            assert done == len(seen)
            seen += rows(batch)
        assert seen == [*range(100)]
        assert positions(log, "o", [("other", 0)]) == {("other", 0): 100}

    def test_waits_for_records_and_for_more_of_them(self, log: raftlog.Log) -> None:
        log.create_topic("slow")
        stream = raftlog.stream("slow", group="s", max_seconds=0.2, log=log)
        writer = threading.Thread(target=fill, args=(log, "slow", range(50)))
        writer.start()
        found: list[int] = []
        while len(found) < 50:
            found += rows(next(stream))
        writer.join()
        assert found == [*range(50)]
        threading.Timer(0.1, stream.stop).start()
        assert next(stream, None) is None

    def test_idle_stream_does_not_poll_and_wakes_on_a_new_record(
        self, log: raftlog.Log, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        log.create_topic("idle", partitions=3)
        # With this long interval, the stream cannot find the new record by polling.
        monkeypatch.setattr(streaming, "IDLE_S", 50.0)
        looks: list[float] = []
        look = streaming.find_spans

        def spied(*args: Any, **options: Any) -> Any:
            looks.append(time.monotonic())
            return look(*args, **options)

        monkeypatch.setattr(streaming, "find_spans", spied)
        stream = raftlog.stream("idle", group="i", max_seconds=0.01, log=log)
        written: list[float] = []

        def write() -> None:
            fill(log, "idle", range(1))
            written.append(time.monotonic())

        threading.Timer(2.0, write).start()
        batch = next(stream)
        found = time.monotonic() - written[0]
        assert rows(batch) == [0]
        assert found < streaming.IDLE_S / 2
        assert len([each for each in looks if each < written[0] - 0.5]) <= 2, (
            "the stream should not poll during the two idle seconds"
        )
        threading.Timer(0.5, stream.stop).start()
        stopped = time.monotonic()
        assert next(stream, None) is None
        assert time.monotonic() - stopped < streaming.IDLE_S / 2, "stop() should interrupt the wait"

    def test_two_streams_of_a_group(self, log: raftlog.Log) -> None:
        fill(log, "both", range(100))
        log.create_topic("both-out")
        first = raftlog.stream("both", group="b", max_rows=50, log=log)
        mine, theirs = next(first), next(raftlog.stream("both", group="b", max_rows=70, log=log))
        self.write(theirs, "both-out", "b", log)
        with pytest.raises(StaleOffsets):
            self.write(mine, "both-out", "b", log)
        with pytest.raises(StaleOffsets):
            next(first)
        assert numbers(log, "both-out") == [*range(70)]

    @pytest.mark.parametrize(
        "wrong", [{"max_rows": 0}, {"max_bytes": 0}, {"max_seconds": 0}, {"until": "now"}, {"columns": ["x"]}]
    )
    def test_invalid_arguments_are_rejected(self, log: raftlog.Log, wrong: dict[str, Any]) -> None:
        fill(log, "refused", range(1))
        with pytest.raises(ConfigError):
            raftlog.stream("refused", group="r", log=log, **wrong)
