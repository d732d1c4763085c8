"""``raftlog produce`` gives the same records and errors for lines that it parses and sends in blocks."""

import io
import json
import random
import signal
from itertools import repeat

import pytest

from raftlog.cli import produce_input
from raftlog.cli.lines import BadLine, Block, Line
from raftlog.cli.produce_input import InputFormat, InputReader
from raftlog.cli.produce_sending import SentBlock, SentLines
from raftlog.client.producer.delivery import BatchDelivery, Completion
from raftlog.client.producer.sync_producer import Producer
from raftlog.errors import RecordTooLarge
from raftlog.record.partitioner import murmur2

FORMATS = {
    "plain": {},
    "separator": {"key_separator": ":"},
    "jsonl": {"jsonl": True},
    "jsonl with keys": {"jsonl": True, "key": "id"},
}
USUAL = [b'{"id": "a", "n": 1}', b'{"id":17}', ' {"id": "käse"} '.encode()]
UNUSUAL = [
    *(b'{"id": %s}' % key for key in rb'null -0 1.50 true [] "" "\u00e4\"" "\ud800"'.split()),
    *(b"", b" ", b"oops", b"{}", b"[1]", b'{"id": 1', b'{"id": 1} {"id": 2}', b'{"id": 1, "\\u0069d": 2}'),
    *(b'{"id": 1, "x": "\xff"}', b'{"id": 1, "\\ud800": 2}', b'\xef\xbb\xbf{"id": 1}'),
    *(b'{"id": 1}\r', b'{"id": 1}\r{"id": 2}', b'{"id": 1}\r\r'),
]


class Arriving(io.RawIOBase):
    """Input that arrives in the given pieces."""

    def __init__(self, pieces):
        self.pieces = list(pieces)

    def readable(self):
        return True

    def readinto(self, buffer):
        piece = self.pieces.pop(0) if self.pieces else b""
        buffer[: len(piece)] = piece
        return len(piece)


def reader_of(raw, **options):
    unset = dict.fromkeys(["key", "key_separator", "time", "time_format", "separator_name", "header_line"])
    flags = dict.fromkeys(["json", "jsonl", "csv", "has_headers", "typed", "is_confirmed"], False)
    return InputReader(io.BufferedReader(raw), InputFormat(**(unset | flags | options), spaces=None))


def outcome(reader):
    """Return each record with its line number, followed by any error, and the number of blocks."""
    found, block_count = [], 0
    try:
        for each in reader.records():
            if isinstance(each, Block):
                block_count += 1
                lines = map(Line, each.keys or repeat(None), each.values, strict=False)
                found += enumerate(lines, each.first_number)
            else:
                found.append((reader.number, each))
    except BadLine as error:
        found.append(str(error))
    return found, block_count


@pytest.mark.parametrize("options", FORMATS.values(), ids=FORMATS)
def test_blocks_change_no_record_error_or_line_number(monkeypatch, options):
    monkeypatch.setattr(produce_input, "BLOCK_LINES_MIN", 1)
    rng = random.Random(1)
    block_count = 0
    for _ in range(300):
        lines = [rng.choice(UNUSUAL if rng.random() < 0.15 else USUAL) for _ in range(12)]
        data = rng.choice([b"\n", b"\r\n"]).join(lines) + rng.choice([b"", b"\n", b"\n\n"])
        cuts = sorted(rng.sample(range(1, len(data)), rng.choice([3, 10, 40])))
        pieces = [data[start:end] for start, end in zip([0, *cuts], [*cuts, None], strict=True)]

        # With headers, every line is parsed by itself.
        expected, _ = outcome(reader_of(Arriving([data]), has_headers=True, **options))
        found, count = outcome(reader_of(Arriving(pieces), **options))
        assert found == expected, pieces
        block_count += count
    assert block_count > 300


@pytest.mark.parametrize("options", FORMATS.values(), ids=FORMATS)
def test_lines_that_have_arrived_do_not_wait_for_more(options):
    line = b'{"id": 1}\n'
    raw = Arriving([line, line * 300 + line[:3], line[3:], line])
    records = iter(reader_of(raw, **options).records())
    for kind, pieces_left in [(Line, 3), (Block, 2), (Line, 1), (Line, 0)]:
        assert (type(next(records)), len(raw.pieces)) == (kind, pieces_left)


def orders(count):
    return [json.dumps({"id": f"k{number % 50}", "n": number}).encode() for number in range(count)]


def read_all(cluster, topic):
    with cluster.log.consumer(topic) as consumer:
        return list(consumer.records(until="end"))


def test_keys_keep_their_partitions_and_their_order(run, cluster):
    cluster.log.create_topic("keyed", 3)
    lines = orders(1000)
    result = run("produce", "keyed", "--jsonl", "--key", "id", "--timestamp", "0", input=b"\n".join(lines))
    assert result.stderr == "1000 records acknowledged\n"

    expected = []
    for line in lines:
        key = json.loads(line)["id"].encode()
        expected.append(((murmur2(key) & 0x7FFFFFFF) % 3, key, line, 0))
    found = [(each.partition, each.key, each.value, each.timestamp_ms) for each in read_all(cluster, "keyed")]
    assert sorted(found, key=lambda row: row[0]) == sorted(expected, key=lambda row: row[0])


def test_a_block_gets_the_key_and_partition_of_the_options(run, cluster):
    cluster.log.create_topic("fixed", 3)
    result = run("produce", "fixed", "-k", "k", "-p", "2", input=b"a\n\n" * 300)
    assert result.stderr == "600 records acknowledged, 300 of them empty\n"
    found = [(each.partition, each.key, each.value) for each in read_all(cluster, "fixed")]
    assert found == [(2, b"k", b"a"), (2, b"k", b"")] * 300


def test_a_record_that_is_too_large_is_found_in_its_block(run, cluster):
    assert run("topics", "create", "small", "--config", "max.message.bytes=2048").exit_code == 0
    result = run("produce", "small", input=b"x\n" * 400 + b"y" * 3000 + b"\nz\n")
    assert "line 401: " in result.stderr
    assert "400 records were written before it" in result.stderr
    assert [each.value for each in read_all(cluster, "small")] == [b"x"] * 400


def test_an_interruption_leaves_no_gaps_in_a_block(run, cluster, monkeypatch, capfd):
    send_batch = Producer.send_batch

    def interrupted(*arguments):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGINT)
        return send_batch(*arguments)

    cluster.log.create_topic("interrupted", 3)
    monkeypatch.setattr(Producer, "send_batch", interrupted)
    lines = orders(1000)
    assert run("produce", "interrupted", "--jsonl", "--key", "id", input=b"\n".join(lines)).exit_code == 130

    # The last line has no line feed, so it is not part of the block.
    assert "999 records acknowledged; the rest of the input was not sent" in capfd.readouterr().err
    assert sorted(each.value for each in read_all(cluster, "interrupted")) == sorted(lines[:999])


def test_a_failed_batch_is_traced_to_its_lines():
    def batch(count, error=None):
        done = Completion("topic", 0, None)
        done.count = count
        done.complete(0, error)
        return done

    block = SentBlock(first_number=11)
    block.parts.append(([0, 2, 3, 5], BatchDelivery([batch(1), batch(3, RecordTooLarge("too large"))])))
    block.parts.append(([1, 4, 6], BatchDelivery([batch(3)])))
    sent = SentLines()
    sent.add(17, block)
    assert sent.describe_failures() == (
        "lines not written: 13-14, 16; all other lines up to 17 were written, and no later one"
    )
