"""A Dataset of a compacted topic has every key, or raises an error."""

from __future__ import annotations

import pytest
from waiting import until

import raftlog
from raftlog.data import source
from raftlog.errors import OffsetOutOfRange
from tests.data.tables.local_kit import LocalDataset

KEYS = [b"%d" % number for number in range(10)]


@pytest.mark.slow
def test_compaction_that_passes_the_end_of_a_dataset(
    log: raftlog.Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(source, "dataset_of", LocalDataset.reading)
    config = {"cleanup_policy": "compact", "segment_ms": 50, "min_cleanable_dirty_ratio": 0.0}
    log.create_topic("users", config=config)

    def read(**options):
        return raftlog.read_topic("users", log=log, **options)

    with log.producer() as producer:
        for key in KEYS:
            producer.send("users", b"old", key=key).result()
        plain, of_group, of_past = read(), read(group="g"), read(end=len(KEYS))
        assert plain.column("key") == KEYS

        def is_compacted() -> bool:
            producer.send("users", b"new", key=KEYS[0]).result()
            return of_past.column("key") == KEYS[1:]

        until("compaction has replaced the first key", is_compacted, 60)

    with pytest.raises(OffsetOutOfRange, match="may lack keys"):
        plain.count()
    assert of_group.column("key") == KEYS[1:]
    assert set(read().column("key")) == set(KEYS)
