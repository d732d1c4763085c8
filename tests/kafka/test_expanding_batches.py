"""A compressed batch is validated in a thread if it expands to much data, however small it is."""

import threading

import pytest

from raftlog.kafka import produce
from raftlog.record.batch import Compression
from raftlog.record.codec import encode_batch
from tests.kafka.kafka_kit import TOPIC, produced


@pytest.mark.parametrize(
    ("sizes", "in_thread"),
    [
        pytest.param([1000] * 4, [False] * 4, id="ordinary"),
        pytest.param([3 << 20], [True], id="one large"),
        pytest.param([800_000] * 4, [False, False, True, False], id="large together"),
    ],
)
def test_the_event_loop_decodes_only_a_little_at_a_time(client, monkeypatch, sizes, in_thread) -> None:
    threads = []
    check = produce.check_records_decode

    def record_thread(*arguments):
        threads.append(threading.current_thread())
        return check(*arguments)

    monkeypatch.setattr(produce, "check_records_decode", record_thread)
    produced(client, 9, TOPIC, (0, encode_batch([b"plain"], None, 1000)))
    loop_thread = threads.pop()

    batches = [encode_batch([bytes(size)], None, 1000, compression=Compression.ZSTD) for size in sizes]
    assert max(map(len, batches)) < 1000
    rows = produced(client, 9, TOPIC, *enumerate(batches))
    assert [row.error_code.name for row in rows] == ["none"] * len(sizes)
    assert [thread is not loop_thread for thread in threads] == in_thread
