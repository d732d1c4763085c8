"""Parses records in the JSON formats of ``raftlog consume --json``, kcat, rpk and web consoles."""

import difflib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, BinaryIO, Final

import msgspec

from raftlog.cli.lines import LINE_MAX_BYTES, BadLine, Line, TextLines, parse_timestamp_ms

_FIELD_ALIASES: Final = {"payload": "value", "timestamp": "timestamp_ms", "ts": "timestamp_ms"}
"""Maps the field names that other tools use to raftlog's field names."""
_IGNORED_FIELDS: Final = frozenset({"topic", "offset", "tstype", "broker", "timestampType"})
"""Fields that describe where the record was originally stored. They are ignored."""


class _Base64(msgspec.Struct, forbid_unknown_fields=True):
    base64: bytes


class _Record(msgspec.Struct, forbid_unknown_fields=True):
    """A record in the format that ``consume --json`` writes."""

    value: str | _Base64 | None
    key: str | _Base64 | None = None
    headers: list[tuple[str, str | _Base64 | None]] = []
    timestamp_ms: int | None = None
    partition: int | None = None
    topic: Any = None
    offset: Any = None


def json_records(lines: Iterable[str]) -> Iterator[Line]:
    """Parse one record from each JSON object. Empty lines are ignored.

    An object is either on one line or, as ``rpk topic consume`` prints it, spread over several.

    Raises:
        BadLine: An object is not a valid record, or has an unknown field.
    """
    decoder = msgspec.json.Decoder(_Record)
    for number, text in _objects(lines):
        try:
            record = decoder.decode(text)
        except msgspec.DecodeError as error:
            record = _translate(number, text, error)
        yield Line(
            key=_bytes(record.key),
            value=_bytes(record.value),
            headers=tuple((name, _bytes(value)) for name, value in record.headers),
            timestamp_ms=record.timestamp_ms,
            partition=record.partition,
        )


def _objects(lines: Iterable[str]) -> Iterator[tuple[int, bytes]]:
    """Yield the first line number and the text of each JSON object.

    A multi-line object ends at the first line that starts with "}". That brace cannot be part of a string,
    because JSON strings cannot span lines.
    """
    pending_lines: list[bytes] = []
    first_number = size = 0
    for number, text in enumerate(map(str.encode, lines), 1):
        if not pending_lines:
            if not text.strip():
                continue
            # A line with only "{" begins a multi-line object. Any other line is a whole record.
            if text.strip() != b"{":
                yield number, text
                continue
            first_number = number
            size = 0

        pending_lines.append(text)
        size += len(text)
        # The size limit keeps an object without an end from filling the memory. The caller fails to parse it.
        if text.startswith(b"}") or size > LINE_MAX_BYTES:
            yield first_number, b"".join(pending_lines)
            pending_lines = []

    if pending_lines:
        yield first_number, b"".join(pending_lines)


def _translate(number: int, text: bytes, error: Exception) -> _Record:
    """Parse a record that is in another tool's format, translating its field names and headers to raftlog's.

    ``number`` is the record's line number. ``error`` is the failure of parsing it in raftlog's own format,
    which is reported if the text is not a JSON object at all.
    """
    # Reject a JSON list before decoding the line. The list may end on a later line, which would give a
    # confusing syntax error.
    if text.lstrip().startswith(b"["):
        raise BadLine(
            f"line {number} begins a list, but each record must be a separate object",
            hint="convert it: jq -c '.[]' FILE",
        )

    try:
        decoded = msgspec.json.decode(text)
    except msgspec.DecodeError:
        raise _invalid_record_error(number, error) from None
    if not isinstance(decoded, dict):
        raise _invalid_record_error(number, error)

    fields = _translate_fields(number, decoded)
    if "value" not in fields:
        raise BadLine(
            f"line {number} has no value", hint='write "" for an empty value, or null to delete the key'
        )

    try:
        fields["headers"] = _to_header_pairs(fields.get("headers") or [])
        if isinstance(fields.get("timestamp_ms"), str):
            fields["timestamp_ms"] = parse_timestamp_ms(fields["timestamp_ms"])
        return msgspec.convert(fields, _Record)
    # This also catches msgspec's ValidationError, which is a ValueError.
    except (ValueError, TypeError) as wrong:
        raise _invalid_record_error(number, wrong) from None


def _translate_fields(number: int, decoded: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the object on line ``number`` under raftlog's names, without the ignored ones."""
    fields: dict[str, Any] = {}
    for name, value in decoded.items():
        if name in _IGNORED_FIELDS:
            continue

        field = _FIELD_ALIASES.get(name, name)
        if field not in _Record.__struct_fields__:
            raise BadLine(f"line {number} has the unknown field {name!r}", hint=_unknown_field_hint(name))
        # Ten digits are a plausible time in seconds (2001 to 2286), although the field holds milliseconds.
        if name == "timestamp" and isinstance(value, int) and 10**9 <= value < 10**10:
            raise BadLine(
                f"line {number}: timestamp {value} is ambiguous, because it may be in seconds or "
                "milliseconds",
                hint=f'for seconds, write it as the string "{value}"; for milliseconds, name the field '
                "timestamp_ms",
            )
        if field in fields:
            raise BadLine(
                f"line {number} has {field!r} twice, the second time as {name!r}: both names mean the "
                "same field, so remove one"
            )
        fields[field] = value
    return fields


def _unknown_field_hint(name: str) -> str:
    known = [*_Record.__struct_fields__, *_FIELD_ALIASES]
    close = difflib.get_close_matches(name.lower(), known, n=1)
    if close:
        return f"did you mean {close[0]!r}?"
    return (
        "the fields of a record are value, key, headers, timestamp_ms and partition; move "
        "other data into the value, for example with `jq -c '{value: tojson}'`, or use "
        "--jsonl instead of --json to send each line as a value"
    )


def _to_header_pairs(given: Any) -> list[tuple[str, Any]]:
    """Convert headers in any supported format to (name, value) pairs.

    The formats are a list of pairs (``consume --json``), a list of objects (rpk), a flat list of alternating
    names and values (kcat), and a single object.
    """
    if isinstance(given, Mapping):
        return list(given.items())
    if isinstance(given, list):
        if all(isinstance(header, dict) and "key" in header for header in given):
            return [(header["key"], header.get("value")) for header in given]
        if all(isinstance(header, list) and len(header) == 2 for header in given):
            return [(name, value) for name, value in given]
        if all(isinstance(item, str | None) for item in given) and len(given) % 2 == 0:
            return list(zip(given[::2], given[1::2], strict=True))
    raise ValueError('headers must be a list of ["name", "value"] pairs')


def _invalid_record_error(number: int, error: Exception) -> BadLine:
    return BadLine(
        f"line {number} is not a record in the format of `raftlog consume --json`: {error}",
        hint='keys and values must be strings, null, or {"base64": "…"}',
    )


class _Partition(msgspec.Struct):
    partition: int | None = None


def partitions_needed(stream: BinaryIO) -> int:
    """Return how many partitions a topic needs so that every partition number in the JSON records of
    ``stream`` exists.

    The stream's position is restored afterwards. The scan stops at the first invalid record, because nothing
    after that record will be sent.
    """
    decoder = msgspec.json.Decoder(_Partition)
    needed = 0
    begin = stream.tell()
    try:
        for _, text in _objects(TextLines(stream)):
            needed = max(needed, (decoder.decode(text).partition or 0) + 1)
    except BadLine, msgspec.DecodeError:
        pass
    finally:
        stream.seek(begin)
    return needed


def _bytes(value: str | _Base64 | None) -> bytes | None:
    if isinstance(value, _Base64):
        return value.base64
    return None if value is None else value.encode()
