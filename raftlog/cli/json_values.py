"""Parses the input of ``raftlog produce --jsonl``, in which each line of JSON is the value of one record."""

import re
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

import msgspec

from raftlog.cli.lines import BadLine, Block, Line, TextLines
from raftlog.cli.time_column import TimeColumn, UntimedRow

_JSON_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
_SPLIT_LIST_HINT: Final = "jq -c '.[]' FILE puts each item of a list on its own line"
_ONE_PER_LINE_HINT: Final = f"{_SPLIT_LIST_HINT}, and jq -c . FILE does the same for each value"
_LIST_OF_OBJECTS: Final = re.compile(rb"\[\s*\{")
_QUOTE: Final = ord('"')
_BACKSLASH: Final = ord("\\")
_ANY_DECODER: Final = msgspec.json.Decoder(msgspec.Raw)
_FIELDS_DECODER: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class JsonLines:
    """Iterates over lines of JSON, each of which becomes a record's value unchanged. Empty lines are ignored.

    Args:
        lines: The lines of the input.
        key: The name of the field that holds the record's key. The field is a string, a number (used as
            written), or null for a record without a key.
        time: The name of the field that holds the timestamp.
        is_confirmed: Whether the user has passed --yes, which allows a list as the first line.
        times: Parses the timestamps.

    Attributes:
        number: The number of the line that was yielded most recently.
    """

    def __init__(
        self,
        lines: TextLines,
        key: str | None,
        time: str | None,
        is_confirmed: bool,
        times: TimeColumn,
    ) -> None:
        self._lines = lines
        self._key = key
        self._time = time
        self._is_confirmed = is_confirmed
        self._times = times
        self.number = 0

    def __iter__(self) -> Iterator[Line]:
        """Yield one record per line.

        Raises:
            BadLine: A line is not valid JSON, lacks the key field or the time field, or has an invalid time.
        """
        for number, record in self._times.add_timestamps(self.untimed()):
            self.number = number
            yield record

    def untimed(self) -> Iterator[UntimedRow]:
        """Yield the lines without parsing their times."""
        return _parse_lines(self._lines, self._key, self._time, is_confirmed=self._is_confirmed)


def _parse_lines(
    lines: TextLines, key: str | None, time: str | None, *, is_confirmed: bool
) -> Iterator[UntimedRow]:
    """Yield each non-empty line as a record whose value is the line itself, after checking that it is JSON.

    ``key`` and ``time`` name the fields that hold the record's key and timestamp, or are None. The timestamp
    is passed on unparsed.
    """
    for line in lines:
        number = lines.number
        value = line.encode().strip()
        if not value:
            continue
        try:
            _ANY_DECODER.decode(value)
        except _JSON_ERRORS as error:
            raise BadLine(f"line {number} is not valid JSON: {error}", hint=_ONE_PER_LINE_HINT) from None

        if key is None and time is None:
            if number == 1 and not is_confirmed and _LIST_OF_OBJECTS.match(value):
                raise _whole_list_error()
            yield UntimedRow(number, Line(None, value), None)
            continue

        try:
            fields = _FIELDS_DECODER.decode(value)
            record_key = None if key is None else _string_field(fields, key)
            # A null time becomes "", which is rejected later. None would mean that --time was not given.
            time_text = None if time is None else (_string_field(fields, time) or "")
        except ValueError as error:  # msgspec's errors are ValueErrors too.
            raise BadLine(f"line {number}: {error}") from None
        record = Line(None if record_key is None else record_key.encode(), value)
        yield UntimedRow(number, record, time_text)


def parse_block(data: bytes, key: str | None) -> Block | None:
    """Parse many lines after the first. Return None if one is empty or invalid, or has a null key."""
    values = list(map(bytes.strip, data.splitlines()))
    try:
        data.decode()  # The decoders do not check the encoding of the strings that they skip.
        if key is None:
            list(map(_ANY_DECODER.decode, values))
            return Block(values)

        decode = _key_decoder(key).decode
        written_keys = [bytes(decode(value).key) for value in values]
        # Most keys are strings without escapes or integers, which need no decoding.
        keys = [
            written[1:-1]
            if written[0] == _QUOTE and _BACKSLASH not in written
            else (written if written.isdigit() else _decode_key(written, key))
            for written in written_keys
        ]
    except ValueError, RecursionError:  # msgspec's errors are ValueErrors too.
        return None
    return Block(values, keys)


@cache
def _key_decoder(name: str) -> msgspec.json.Decoder[Any]:
    """Return a decoder that skips all other fields. Raise ValueError if the name needs escaping."""
    keyed = msgspec.defstruct("Keyed", [("key", msgspec.Raw)], rename={"key": name}, gc=False)
    return msgspec.json.Decoder(keyed)


def _decode_key(written: bytes, name: str) -> bytes:
    text = _string_field({name: msgspec.Raw(written)}, name)
    if text is None:
        raise ValueError("a block cannot hold a record without a key")
    return text.encode()


def _string_field(fields: dict[str, msgspec.Raw], name: str) -> str | None:
    """Return a JSON field as a string, or None if it is null.

    Raises:
        ValueError: The field is missing, or is a list or an object.
    """
    if name not in fields:
        raise ValueError(f"the object has no field {name!r}; its fields are {list(fields)[:10]}")
    written = bytes(fields[name])
    if written.startswith((b"{", b"[")):
        raise ValueError(f"field {name!r} must be a string or a number, not a list or an object")
    if written.startswith(b'"'):
        return msgspec.json.decode(written, type=str)
    return None if written == b"null" else written.decode()


def reject_json_input(lines: Iterable[Line], key: str | None) -> Iterator[Line]:
    """Yield the lines unchanged, unless the first one looks like JSON that the user expects to be parsed.

    Raises:
        BadLine: The first line looks like that.
    """
    rest = iter(lines)
    # This loop runs at most once, to inspect the first line if there is one.
    for first in rest:
        value = (first.value or b"").strip()
        if value in (b"[", b"{") or value.startswith(b"```"):
            raise BadLine(
                f"each line would become a record, including {value[:3].decode()!r}",
                hint=f"{_ONE_PER_LINE_HINT}; pass --yes to write the lines as they are",
            )
        if _LIST_OF_OBJECTS.match(value):
            raise _whole_list_error()
        if key is not None and _has_field(value, key):
            raise BadLine(
                f"every record would get the literal key {key!r}",
                hint=f"pass --jsonl to use the field {key!r} as the key, or --yes to use the literal key",
            )
        yield first
        break
    yield from rest


def _whole_list_error() -> BadLine:
    return BadLine(
        "line 1 is a list, which would become a single record",
        hint=f"{_SPLIT_LIST_HINT}; pass --yes to write it as it is",
    )


def _has_field(value: bytes, name: str) -> bool:
    try:
        return name in _FIELDS_DECODER.decode(value)
    except _JSON_ERRORS:
        return False
