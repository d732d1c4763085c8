"""Tests that ``raftlog consume`` can select records by offset range, key and search text."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog.cli.selection import PartitionRange, Selection, make_filter
from raftlog.record.types import Record, TopicPartition
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


@pytest.fixture(scope="module")
def topic(cluster: LocalCluster) -> str:
    """Partition 0 has "a0" to "a999" with the keys "k0" to "k6", partition 1 has "B0" to "B19"."""
    cluster.log.create_topic("selected", partitions=2)
    with cluster.log.producer() as producer:
        values, keys = [b"a%d" % each for each in range(1000)], [b"k%d" % (each % 7) for each in range(1000)]
        producer.send_batch("selected", values, keys, partition=0).result(PATIENCE_S)
        producer.send_batch("selected", [b"B%d" % each for each in range(20)], partition=1).result(PATIENCE_S)
    return "selected"


@pytest.mark.slow_cases("-p 0:3-5 -p 1:2-a3 a4 a5 B2", "-p 0:3-5 -p 1:2 --follow-a3 a4 a5 B2")
@pytest.mark.parametrize(
    ("options", "printed"),
    [
        ("-p 0:3-5 -p 1:2", "a3 a4 a5 B2"),
        ("-p 0:3-5 -p 1:2 --follow", "a3 a4 a5 B2"),
        ("-p 0:997-", "a997 a998 a999"),
        ("-p 0:2000-", ""),
        ("-p 1 -n 1", "B0"),
        ("--search b18", "B18"),
        ("--search b18 --follow -n 1", "B18"),
        ("--key k3 -n 2", "a3 a10"),
        ("--key hex:6b33 -p 0:100-110", "a101 a108"),
        ("--key k --search text:hex:", ""),
    ],
)
def test_only_what_is_selected_is_printed(run: Run, topic: str, options: str, printed: str) -> None:
    result = run("consume", topic, *options.split())
    assert (result.exit_code, sorted(result.stdout.split())) == (0, sorted(printed.split()))


@pytest.mark.slow
def test_range_can_end_at_a_transaction_marker(run: Run, cluster: LocalCluster) -> None:
    cluster.log.create_topic("marked")
    with cluster.log.producer(transactional_id="marked") as producer, producer.transaction() as txn:
        for number in range(3):
            txn.send("marked", b"%d" % number)
    assert run("consume", "marked", "-p", "0:1-3", "--follow").stdout.split() == ["1", "2"]


@pytest.mark.parametrize(
    ("places", "printed"), [(PartitionRange(0, 5), [5, 6]), (PartitionRange(0, 5, 5), [5])]
)
def test_range_beyond_the_end_starts_at_the_requested_offset(
    places: PartitionRange, printed: list[int]
) -> None:
    """If the range starts beyond the end of the partition, reading starts at the end. Records that then
    arrive before the range must be skipped.
    """

    class Reader:
        at = 3

        def assignment(self) -> list[tuple[str, int]]:
            return [TopicPartition("t", 0)]

        def position(self, place: Any) -> int:
            return self.at

        def seek_to_end(self, place: Any) -> None: ...

    def chunks() -> Iterator[list[Record]]:
        for offset in range(3, 7):
            reader.at = offset + 1
            yield [Record("t", 0, offset, 0, None, b"")]

    reader: Any = Reader()
    found = Selection([places], make_filter(None, None)).select(reader, chunks())
    assert [record.offset for chunk in found for record in chunk] == printed


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("-p x", "3:100-199, got 'x'"),
        ("-p 0:5:6", "3:100-199, got '0:5:6'"),
        ("-p 0:1 -p 0:2", "lists the same partition several times"),
        ("--key hex:zz", "'hex:zz' is not hexadecimal"),
        ("--group g --search a", "--group cannot be used with --key or --search"),
    ],
)
def test_invalid_selection_is_rejected(run: Run, topic: str, options: str, reason: str) -> None:
    result = run("consume", topic, *options.split())
    assert result.exit_code != 0
    assert reason in " ".join(result.stderr.replace("│", " ").split())
