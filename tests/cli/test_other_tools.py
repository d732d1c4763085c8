"""Tests that ``raftlog produce --json`` accepts the output of other tools, and never drops data silently."""

import io
import json
from typing import Any

import pytest

from raftlog.cli.json_records import json_records, partitions_needed
from raftlog.cli.lines import BadLine, Line, TextLines

RECORD = Line(b"k", b"v", (("h", b"1"), ("empty", b"")), 1_700_000_000_000, 3)
WRITTEN: dict[str, Any] = {
    "raftlog consume --json": {
        "topic": "t",
        "partition": 3,
        "offset": 7,
        "timestamp_ms": 1_700_000_000_000,
        "key": "k",
        "value": "v",
        "headers": [["h", "1"], ["empty", ""]],
    },
    "kcat -J": {
        "topic": "t",
        "partition": 3,
        "offset": 7,
        "tstype": "create",
        "ts": 1_700_000_000_000,
        "broker": 1,
        "headers": ["h", "1", "empty", ""],
        "key": "k",
        "payload": "v",
    },
    "rpk topic consume": {
        "topic": "t",
        "key": "k",
        "value": "v",
        "headers": [{"key": "h", "value": "1"}, {"key": "empty", "value": ""}],
        "timestamp": 1_700_000_000_000,
        "partition": 3,
        "offset": 7,
    },
    "by hand": {
        "key": "k",
        "value": "v",
        "headers": {"h": "1", "empty": ""},
        "timestamp": "2023-11-14T22:13:20Z",
        "partition": 3,
    },
}


def records(text: str) -> list[Line]:
    return list(json_records(TextLines(io.BytesIO(text.encode()))))


@pytest.mark.parametrize("indent", [None, 2, 4], ids=["a line", "several lines", "more indented"])
@pytest.mark.parametrize("tool", WRITTEN)
def test_json_from_other_tools_gives_the_same_record(tool: str, indent: int | None) -> None:
    text = json.dumps(WRITTEN[tool], indent=indent) + "\n"
    for end in ("\n", "\r\n", "\r"):
        written = text.replace("\n", end) * 2
        assert records(written) == [RECORD, RECORD]
        assert partitions_needed(io.BytesIO(written.encode())) == 4


@pytest.mark.parametrize(
    ("record", "said"),
    [
        ({"Key": "k", "value": "v"}, "'Key'.*'key'"),
        ({"sensor": "a", "unit": "C", "value": "1"}, "'sensor'.*tojson"),
        ({"value": "v", "time_stamp": 5}, "'time_stamp'.*timestamp"),
        ({"key": "k", "value_size": 5}, "value_size"),
        ({"key": "k", "timestamp": 5}, "no value.*null"),
        ({"value": "v", "timestamp": 5, "timestamp_ms": 6}, "twice"),
        ({"value": "v", "timestamp": "05/06/2024"}, "05/06/2024"),
        ({"value": "v", "timestamp": 1_700_000_000}, "seconds or milliseconds"),
        ({"value": "v", "headers": ["odd"]}, "headers"),
        ({"value": "v", "headers": 5}, "headers"),
        ([{"value": "v"}], "jq -c"),
    ],
    ids=str,
)
def test_unrecognised_input_is_named_in_the_error(record: Any, said: str) -> None:
    with pytest.raises(BadLine, match=f"line 2.*{said}|{said}.*line 2"):
        records('{"value": "first"}\n' + json.dumps(record) + "\n")


def test_multi_line_json_array_is_named_in_the_error() -> None:
    with pytest.raises(BadLine, match=r"line 1 begins a list.*jq -c"):
        records(json.dumps([{"value": "v"}], indent=2))


def test_unterminated_object_is_reported_with_its_first_line() -> None:
    with pytest.raises(BadLine, match="line 2 is not a record"):
        records('{"value": "a"}\n{\n  "value": "b",\n')
