"""A window with very many keys stores and closes them in transactions of a bounded size.

``python bench/operators.py million-keys --check`` compares the worker's peak memory with release 1.9.0's.
"""

import json

import pytest

from raftlog import EventTime, agg, regroup, windows
from raftlog.processing.transaction_budget import DEFERRED_BYTES_MAX
from raftlog.testing import LocalCluster

KEYS = 300_000
TRANSACTION_BYTES_MAX = DEFERRED_BYTES_MAX + 7_000_000
"""A transaction ends with the batch that exceeds its budget, and that batch may also cause merges. The keys
alone have 19 MB, so neither the whole state nor all results fit into such a transaction.
"""


def key_of(number):
    return b"%064d" % number


def transaction_sizes(records):
    """Yield the bytes of each transaction in one partition, where the marker that ends it takes an offset."""
    size = next_offset = 0
    for record in records:
        if record.offset != next_offset:
            yield size
            size = 0
        size += len(record.key) + len(record.value or b"")
        next_offset = record.offset + 1
    yield size


@pytest.mark.slow
@pytest.mark.parametrize("is_regrouped", [False, True])
def test_no_transaction_holds_all_keys_of_a_window(is_regrouped):
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("in")
        log.create_topic("out")
        # Compaction would hide how large the transactions were.
        log.create_topic("g.state", config={"cleanup_policy": "compact", "min_compaction_lag_ms": 86_400_000})
        keys = [key_of(number) for number in range(KEYS)]
        with log.producer() as producer:
            producer.send_batch("in", [b'{"page":"%s","user":1}' % key for key in keys], keys)

        window = windows.tumbling("1d", {"clicks": agg.count(), "users": agg.approx_distinct("user")})
        source = regroup("in", "page") if is_regrouped else "in"
        log.process(source, "out", "g", window, event_time=EventTime("10s"), until="drain").wait()

        for topic in ("g.state", "out"):
            with log.consumer(topic) as consumer:
                records = list(consumer.records(until="end"))
            assert max(transaction_sizes(records)) <= TRANSACTION_BYTES_MAX, topic

    assert sorted(record.key for record in records) == keys
    assert [json.loads(value)["value"] for value in {each.value for each in records}] == [
        {"clicks": 1, "users": 1}
    ]
