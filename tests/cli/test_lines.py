"""Tests how ``raftlog produce`` reads files with different encodings, line endings and formats."""

import io
import json
import re
import shutil
import subprocess
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.cli import lines
from raftlog.cli.json_records import json_records
from raftlog.cli.lines import BadLine, ByteLines, Line, TextLines, split_lines
from raftlog.cli.progress import PATIENCE_S, Progress
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]
TEXT = "käse:1\nb:2\n"


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


def read(data: bytes, separator: bytes | None = b":") -> list[Line]:
    return list(split_lines(ByteLines(io.BytesIO(data)), separator))


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        TEXT.encode("utf-8-sig"),
        TEXT.rstrip().encode(),
        TEXT.replace("\n", "\r\n").encode(),
        TEXT.replace("\n", "\r\n").encode("utf-8-sig") + b"\r\n",
        TEXT.encode() + b"\n  \n\n",
    ],
)
def test_line_endings_and_byte_order_marks_do_not_change_the_records(data: bytes) -> None:
    assert read(data) == [Line("käse".encode(), b"1"), Line(b"b", b"2")]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_utf_16_input_is_rejected_with_a_clear_error(encoding: str) -> None:
    with pytest.raises(BadLine, match=r"UTF-16.*iconv -f UTF-16"):
        read("\ufeffabc:1\nb:2\n".encode(encoding))


@pytest.mark.skipif(shutil.which("iconv") is None, reason="iconv is not installed")
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [("\ufeff", "utf-16-le"), ("\ufeff", "utf-16-be"), ("", "utf-16-le"), ("", "cp1252")],
)
def test_the_advice_for_text_in_another_encoding_works(mark: str, encoding: str) -> None:
    text = "item,price\r\nkäse,1 €\r\n"
    data = (mark + text).encode(encoding)
    with pytest.raises(BadLine, match="is not UTF-8") as raised:
        list(TextLines(io.BytesIO(data)))
    (command,) = re.findall(r"(iconv .*) FILE", raised.value.hint or "")
    converted = subprocess.check_output(command.split(), input=data)
    assert "".join(TextLines(io.BytesIO(converted))) == text


def test_the_lines_before_invalid_text_are_read_and_the_error_names_its_place() -> None:
    text = iter(TextLines(io.BytesIO("\ufeffä\r\nb\r".encode() + b"caf\xe9\n")))
    assert [next(text), next(text)] == ["ä\r\n", "b\r"]
    with pytest.raises(BadLine, match="line 3 is not UTF-8: character 4 is the byte 0xe9"):
        next(text)


def test_binary_input_is_preserved() -> None:
    """Binary input is not decoded. CRLF is stripped only if the first line ends with it, and a byte order
    mark after the start is kept. Without a key separator, an empty line is a record.
    """
    assert read(b"\x00\x01\r\n\xff\r\n", None) == [Line(None, b"\x00\x01"), Line(None, b"\xff")]
    assert read(b"a\nb\r\n\n", None) == [Line(None, b"a"), Line(None, b"b\r"), Line(None, b"")]
    assert read(b"a\n\xef\xbb\xbfb\n", None)[1] == Line(None, b"\xef\xbb\xbfb")


def test_an_empty_line_in_the_middle_has_no_key() -> None:
    with pytest.raises(BadLine, match="line 2 has no key separator ':'"):
        read(b"a:1\n\n\nb:2\n")


def test_endless_line_does_not_exhaust_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lines, "LINE_MAX_BYTES", 100)
    stream = io.BytesIO(b"a:1\n" + b"x" * 1000)
    with pytest.raises(BadLine, match="line 2 exceeds the maximum line length"):
        list(split_lines(ByteLines(stream), b":"))
    assert stream.tell() <= 104
    stream.seek(0)
    with pytest.raises(BadLine, match="line 2 exceeds the maximum line length"):
        list(TextLines(stream))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (b"{", "line 1"),
        (b"[1]", "line 1"),
        (b'{"key": "k"}', "has no value"),
        (b'{"value": {"id": 1}}', "base64"),
        (b'{"value": "\xff"}', "line 1"),
    ],
)
def test_invalid_record_is_identified_in_the_error(line: bytes, said: str) -> None:
    with pytest.raises(BadLine, match=said):
        list(json_records(TextLines(io.BytesIO(line))))


@pytest.mark.slow
def test_an_error_says_what_was_written_before_it(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "stopped", "--config", "max.message.bytes=2048"))
    result = run("produce", "stopped", "-K", ":", input="a:1\nb:2\nthree\nd:4\n")
    assert result.exit_code == 1
    assert "line 3 has no key separator ':': 'three' (2 records were written before it)" in result.stderr
    result = run("produce", "stopped", "-z", "none", input="x\n" + "y" * 100_000 + "\nz\n")
    assert result.exit_code == 1
    assert "line 2: " in result.stderr
    assert "1 record was written before it" in result.stderr
    assert sorted(ok(run("consume", "stopped")).split()) == ["1", "2", "x"]


@pytest.mark.slow
def test_json_backup_is_restored_completely(run: Run, cluster: LocalCluster) -> None:
    """The backup includes keys, binary values, headers, timestamps, tombstones and partition numbers."""
    for name in ("original", "restored"):
        ok(run("topics", "create", name, "--partitions", "3"))
    with cluster.log.producer() as producer:
        producer.send("original", bytes(range(256)), key=b"\xff\x00", timestamp_ms=1)
        producer.send("original", None, key="grün".encode(), timestamp_ms=2)
        producer.send("original", b"\xef\xbb\xbf\r\n", headers=[("a", b"\xfe"), ("a", None), ("b", b"")])
        producer.send("original", b"", key=b"", partition=2)
        # Other Kafka clients can write negative and huge timestamps.
        for odd in (
            -1,
            1_700_000_000_000_000,
            -86_400_000,
            -1,
            2**63 - 1,
            -(2**63),
        ):
            producer.send("original", b"", timestamp_ms=odd, partition=1)
        for number in range(200):
            producer.send("original", b"%d" % number, key=b"%d" % (number % 7))
    backup = ok(run("consume", "original", "--json"))
    assert ok(run("produce", "restored", "--json", "--quiet", input=backup)) == ""

    def records(text: str) -> dict[int, list[Any]]:
        found: dict[int, list[Any]] = {}
        for each in map(json.loads, text.splitlines()):
            del each["topic"]
            found.setdefault(each["partition"], []).append(each)
        return found

    assert records(ok(run("consume", "restored", "--json"))) == records(backup)
    ok(run("topics", "create", "narrow"))
    ok(run("produce", "narrow", "--json", "--by-key", input="\n" + backup + "\n"))
    assert len(ok(run("consume", "narrow", "--json")).splitlines()) >= 210


class Pipe(io.BytesIO):
    """Input that can be read only once."""

    def seekable(self) -> bool:
        return False


@pytest.mark.quick_cases("pipe")
@pytest.mark.parametrize(
    ("kind", "said", "partitions", "written"),
    [
        (io.BytesIO, "partitions up to 4, but topic 'from-file' has only 2: nothing was written", "5", 0),
        (Pipe, "topic 'from-pipe' has no partition 4: it has 2, numbered from 0", "N", 2),
    ],
    ids=["file", "pipe"],
)
def test_record_for_a_missing_partition_is_rejected_with_advice(
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    kind: type[io.BytesIO],
    said: str,
    partitions: str,
    written: int,
) -> None:
    monkeypatch.setattr("typer.testing.make_input_stream", lambda data, _: kind(data or b""))
    topic = said.split("'")[1]
    ok(run("topics", "create", topic, "--partitions", "2"))
    lines = b"".join(b'{"value": "%d", "partition": %d}\n' % (each, each) for each in (0, 1, 4, 3))
    refused = run("produce", topic, "--json", input=lines)
    assert refused.exit_code == 1
    assert said in refused.stderr
    assert "--by-key" in refused.stderr
    assert f"`raftlog topics alter {topic} --partitions {partitions}`" in refused.stderr
    if written:
        assert f"{written} records were written before it" in refused.stderr
    assert len(ok(run("consume", topic)).splitlines()) == written
    ok(run("topics", "alter", topic, "--partitions", "5", "--allow-key-reorder"))
    assert ok(run("produce", topic, "--json", "--quiet", input=lines)) == ""


def test_a_hand_written_json_record_is_accepted(run: Run) -> None:
    ok(run("topics", "create", "by-hand"))
    ok(
        run(
            "produce",
            "by-hand",
            "--json",
            input='\ufeff{"value": "v", "key": "k"}\r\n\r\n{"value": null}\r\n',
        )
    )
    assert ok(run("consume", "by-hand", "--format", "%k %V")) == "k 1\n -1\n"
    for wrong in (["-k", "x"], ["-K", ":"], ["-H", "a=1"], ["--by-key", "-p", "0"]):
        assert run("produce", "by-hand", "--json", *wrong, input="").exit_code == 2


class Sent:
    """A fake delivery."""

    def __init__(self, done: bool) -> None:
        self.is_done = done

    def done(self) -> bool:
        return self.is_done


def test_stalled_producer_warns_once() -> None:
    said: list[str] = []
    now = [0.0]
    progress = Progress(said.append, lambda: "because", lambda: now[0])

    def look_after(seconds: float, sent: Sent | None = None, is_sending: bool = False) -> list[str]:
        now[0] += seconds
        progress.latest = sent or progress.latest  # type: ignore[assignment]
        progress.is_sending = is_sending
        progress.look()
        new = said[:]
        said.clear()
        return new

    assert look_after(100) == [], "no warning is expected before the first record"
    assert look_after(1, Sent(done=True)) == []
    assert look_after(100) == [], "no warning is expected while waiting for input"
    stuck = Sent(done=False)
    assert look_after(1, stuck) == []
    assert look_after(PATIENCE_S - 1, Sent(done=False)) == []
    assert look_after(1) == [f"nothing was acknowledged for {PATIENCE_S:.0f} s, still trying: because"]
    assert look_after(100) == []
    stuck.is_done = True
    assert look_after(1, Sent(done=True)) == []
    assert look_after(1, is_sending=True) == []
    assert len(look_after(PATIENCE_S, is_sending=True)) == 1, (
        "a send that blocks, as on a missing topic, should also warn"
    )


@pytest.mark.quick_cases("3-flags0-False")
@pytest.mark.parametrize(
    ("partitions", "flags", "warns"), [(3, [], False), (5, [], True), (5, ["--by-key"], False)]
)
def test_an_import_warns_if_its_keys_belong_in_other_partitions(run: Run, partitions, flags, warns) -> None:
    source, target = (f"{name}-{partitions}-{len(flags)}" for name in ("exported", "imported"))
    ok(run("topics", "create", source, "--partitions", "3"))
    ok(run("topics", "create", target, "--partitions", str(partitions)))
    ok(run("produce", source, "-K", ":", input="".join(f"key {each}:v\n" for each in range(20))))
    imported = run("produce", target, "--json", *flags, input=ok(run("consume", source, "--json")))
    assert (imported.exit_code, "import them with --by-key" in imported.stderr) == (0, warns)
