"""Handles the two features of proto2 that ptars skips: groups and extensions.

A group is a nested message that stands between a start tag and an end tag, instead of after its length. It is
rewritten to the usual form before ptars reads it, and back after ptars has written it. An extension has no
column, so it is reported. Both take a pass over each value in Python, which only such schemas pay for. The
encodings are those of Protocol Buffers' guide "Encoding".
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from raftlog.record.arrow import pa
from raftlog.schemas.nested import Path, name_of
from raftlog.schemas.partial_rows import Loss

_VARINT, _FIXED_64, _LENGTH, _START_GROUP, _END_GROUP, _FIXED_32 = range(6)
_WIDTHS: Final = {_FIXED_64: 8, _FIXED_32: 4}


class _Entry(NamedTuple):
    """One field as it occurs in a serialized message."""

    number: int
    wire_type: int
    whole: bytes
    """The field with its tag."""
    content: bytes
    """The field without its tags and its length."""


class GroupRewriter:
    """Rewrites the groups in the serialized messages of one type.

    Args:
        descriptor: The message type.
        kind: Its column. Nested messages that are not structs there stay as they are.
        path: The place of the message in the record, for reasons.
    """

    def __init__(self, descriptor: Descriptor, kind: pa.DataType, path: Path = ()) -> None:
        self._path = path
        self._groups: set[int] = set()
        self._inner: dict[int, GroupRewriter] = {}
        extensions = descriptor.file.pool.FindAllExtensions(descriptor) if descriptor.extension_ranges else ()
        self._extensions = {extension.number: extension.full_name for extension in extensions}

        for column in kind:
            field = descriptor.fields_by_name[column.name]
            if field.type == FieldDescriptor.TYPE_GROUP:
                self._groups.add(field.number)
            content = _message_column(column.type)
            if content is not None:
                inner = GroupRewriter(field.message_type, content, (*path, column.name))
                if inner.is_needed:
                    self._inner[field.number] = inner

    @property
    def is_needed(self) -> bool:
        """Whether the message type has a group or an extension at any depth."""
        return bool(self._groups or self._extensions or self._inner)

    def to_messages(self, body: bytes, losses: list[Loss]) -> bytes:
        """Rewrite the groups of a valid message as messages. Add a loss for each extension that it has."""
        pieces = []
        for entry in _entries(body):
            if entry.number in self._extensions:
                name = self._extensions[entry.number]
                reason = f"{name_of(self._path)} has the extension {name}, for which there is no column"
                losses.append(Loss.of(reason, self._path[:1]))

            expected = _START_GROUP if entry.number in self._groups else _LENGTH
            if entry.number not in self._groups and entry.number not in self._inner:
                # A group that the schema does not declare is dropped like any unknown field.
                pieces.append(b"" if entry.wire_type == _START_GROUP else entry.whole)
            elif entry.wire_type == expected:
                inner = self._inner.get(entry.number)
                content = entry.content if inner is None else inner.to_messages(entry.content, losses)
                pieces.append(_as_message(entry.number, content))
        return b"".join(pieces)

    def to_groups(self, body: bytes) -> bytes:
        """Undo :meth:`to_messages`."""
        pieces = []
        for entry in _entries(body):
            inner = self._inner.get(entry.number)
            content = entry.content if inner is None else inner.to_groups(entry.content)
            if entry.number in self._groups:
                pieces += [_tag(entry.number, _START_GROUP), content, _tag(entry.number, _END_GROUP)]
            else:
                pieces.append(entry.whole if inner is None else _as_message(entry.number, content))
        return b"".join(pieces)


def _message_column(kind: pa.DataType) -> pa.DataType | None:
    """Return the struct that has the fields of each message in a column, or None if there is none."""
    if pa.types.is_map(kind):
        return pa.struct({"value": kind.item_type})
    if pa.types.is_list(kind):
        kind = kind.value_type
    return kind if pa.types.is_struct(kind) else None


def _entries(body: bytes) -> Iterator[_Entry]:
    position = 0
    while position < len(body):
        entry = _entry_at(body, position)
        position += len(entry.whole)
        yield entry


def _entry_at(body: bytes, start: int) -> _Entry:
    tag, content_start = _read_varint(body, start)
    number, wire_type = divmod(tag, 8)
    if wire_type == _START_GROUP:
        content_end = content_start
        while (inner := _entry_at(body, content_end)).wire_type != _END_GROUP:
            content_end += len(inner.whole)
        return _Entry(
            number, wire_type, body[start : content_end + len(inner.whole)], body[content_start:content_end]
        )

    if wire_type == _LENGTH:
        size, content_start = _read_varint(body, content_start)
        end = content_start + size
    elif wire_type == _VARINT:
        _, end = _read_varint(body, content_start)
    else:
        end = content_start + _WIDTHS.get(wire_type, 0)
    return _Entry(number, wire_type, body[start:end], body[content_start:end])


def _read_varint(body: bytes, position: int) -> tuple[int, int]:
    """Return the unsigned varint at a position, and the position after it."""
    number = shift = 0
    while True:
        byte = body[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, position
        shift += 7


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number >= 0x80:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def _tag(number: int, wire_type: int) -> bytes:
    return _varint(number * 8 + wire_type)


def _as_message(number: int, content: bytes) -> bytes:
    return _tag(number, _LENGTH) + _varint(len(content)) + content
