"""Fuzzes the small parsers of untrusted input. Each must return a result or raise its documented error."""

import io
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.cli.csv_rows import Rows
from raftlog.cli.json_records import json_records
from raftlog.cli.lines import BadLine, TextLines
from raftlog.client.runs.records import HeadRecord, RunContents
from raftlog.errors import ConfigError, ProtocolError
from raftlog.model.runs import Runs
from raftlog.model.task_records import DUE_HEADER, due_ms
from raftlog.net.tunnel import Message
from raftlog.record.types import Record
from raftlog.serve.messages import UnreadableTask, decode_call
from tests.random_inputs import damaged, damages, inputs

pytestmark = pytest.mark.parser
few = settings(max_examples=inputs(40))


@few
@given(st.lists(st.integers(-1, 3) | st.integers(2**62, 2**64), max_size=6))
def test_sets_of_offsets(numbers) -> None:
    try:
        runs = Runs.unpack(numbers)
    except ValueError:
        return
    assert runs.packed() == tuple(numbers)


@few
@given(st.binary(max_size=60))
def test_messages_of_tunnels(data) -> None:
    with suppress(ProtocolError):
        assert Message.decode(data).encode() == data


@few
@given(value=damages, place=damages, is_dead=st.booleans())
def test_tasks(value, place, is_dead) -> None:
    number = damaged(b"12", place)
    headers = [("task", b"resize"), ("dead.offset", number), (DUE_HEADER, number)]
    headers += [("dead.error", number)] if is_dead else []
    task = Record("t", 0, 0, 0, None, damaged(b'{"args":[1,"a"],"kwargs":{"b":[]}}', value), tuple(headers))
    assert 0 <= due_ms(headers) < 2**63
    with suppress(UnreadableTask):
        call = decode_call(task, lambda _, original: str(original))
        assert (type(call.args), type(call.kwargs)) == (list, dict)


@few
@given(head=damages, key=st.binary(max_size=4))
def test_records_of_runs(head, key) -> None:
    found = RunContents()
    found.apply_record(
        Record("t", 0, 0, 0, None, damaged(msgspec.json.encode(HeadRecord("run", "a", 1)), head))
    )
    found.apply_record(Record("t", 0, 1, 0, key, b"1"))
    assert found.head is not None or not found.stored_results


@few
@given(damages)
def test_records_in_json(changes) -> None:
    line = b'{"key":"k","value":{"base64":"AA=="},"partition":1,"ts":5,"headers":[["a","b"]]}\n'
    with suppress(BadLine):
        for record in json_records(TextLines(io.BytesIO(2 * line + damaged(line, changes)))):
            assert isinstance(record.value, bytes | None)


@few
@given(damages)
def test_rows_of_tables(changes) -> None:
    table = damaged(b'id;at;note\r\n1;2026-01-01T10:00:00Z;"a;""b"\r\n2;2026-01-02;c\r\n', changes)
    with suppress(BadLine, ConfigError):
        for record in Rows(TextLines(io.BytesIO(table)), key="id", time="at"):
            assert isinstance(msgspec.json.decode(record.value), dict)
