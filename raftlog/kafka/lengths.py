"""Validates the lengths in a request before ``kio`` decodes it.

``kio`` allocates memory for as many elements as an array claims to have, and the process dies if the
allocation fails. One wrong byte could therefore stop a broker. A request of a few megabytes can also consist
of millions of tiny elements, which would take seconds to decode and serve, so the number of elements is
limited too.

The check skips over the fields of a request without decoding them. Because it runs for every request, its
code is generated from the schema, in the way that dataclasses generate their methods.
"""

import struct
import types
import typing
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any, Final, NoReturn, TypeAlias

from raftlog.errors import ProtocolError

_SIZES: Final = {
    "bool": 1,
    "int8": 1,
    "int16": 2,
    "uint16": 2,
    "error_code": 2,
    "int32": 4,
    "timedelta_i32": 4,
    "int64": 8,
    "float64": 8,
    "timedelta_i64": 8,
    "datetime_i64": 8,
    "uuid": 16,
}
ELEMENTS_MAX: Final = 50_000
"""The maximum number of elements across all arrays of a request. A client that reads 10,000 partitions stays
far below it.
"""
_UNKNOWN_TAGS_MAX: Final = ELEMENTS_MAX
"""The maximum number of unknown tagged fields in a request. A newer client may send some with every
element.
"""
_VARINT_BITS_MAX: Final = 21
"""The largest bit shift at which a byte of a 32-bit varint may be followed by another byte. This limits a
varint to five bytes.
"""
UnknownTags: TypeAlias = list[tuple[int, int, int]]
"""The locations of the tagged fields that the schema does not know, so that they can be removed.

Each entry holds three byte positions: that of the enclosing structure's tag count, the start of the field,
and the end of the field.
"""
Step: TypeAlias = Callable[[memoryview, int, int, UnknownTags | None], int]
"""A function that skips one structure: (request, position, end, unknown tags) -> the position after it.

If the request is truncated, the function returns a position beyond ``end``, or raises IndexError or
struct.error. It appends unknown tagged fields to the list, or treats them as errors if the list is None.
"""


def check_lengths(step: Step, request: memoryview) -> memoryview:
    """Check that no length in the request points beyond its end. Trailing bytes after the request are
    ignored.

    Returns:
        The request without its unknown tagged fields. Newer clients may send such fields (KIP-482), but
        ``kio`` rejects them.

    Raises:
        ProtocolError: a length is invalid, or there are too many elements.
    """
    end = len(request)
    unknown = UnknownTags()
    try:
        is_valid = step(request, 0, end, unknown) <= end
    except IndexError, struct.error:
        is_valid = False
    if not is_valid:
        raise ProtocolError("cannot parse the request: a length is invalid, or the request is truncated")
    return _strip_tags(unknown, request) if unknown else request


def _strip_tags(unknown: UnknownTags, request: memoryview) -> memoryview:
    """Return a copy of the request without the given tagged fields, which must be sorted by position."""
    corrected = bytearray(request)
    for count_position, _, _ in unknown:
        corrected[count_position] -= 1  # ``skip_tags`` has checked that the count fits into one byte.

    parts: list[memoryview] = []
    position = 0
    for _, begin, field_end in unknown:
        parts.append(memoryview(corrected)[position:begin])
        position = field_end
    parts.append(memoryview(corrected)[position:])
    return memoryview(b"".join(parts))


def skip_header_tags(request: memoryview, position: int) -> int:
    """Skip the tagged fields of a request header, which start at ``position``, and return the position after
    them.

    Raises:
        ProtocolError: a length is invalid, or there are implausibly many fields.
    """
    try:
        return skip_tags({}, request, position, len(request), []) if request[position] else position + 1
    except IndexError:
        raise ProtocolError(
            "cannot parse the request: a tagged field of the header is invalid, or the request is truncated"
        ) from None


@cache
def compile_skipper(entity: Any) -> Step:
    """Return a generated function that skips over one encoded ``kio`` entity."""
    return _compile(lambda names: _struct_lines(entity, names, 1))


def _compile(write: Callable[[dict[str, Any]], Iterator[str]]) -> Step:
    """Compile a skip function from the source lines that ``write`` yields.

    The lines advance the position ``p`` over the data ``d``. ``write`` receives the function's globals, and
    may add constants to them.
    """
    names: dict[str, Any] = {
        "i16": struct.Struct(">h").unpack_from,
        "i32": struct.Struct(">i").unpack_from,
        "varint": read_length,
        "skip_tags": skip_tags,
        "refuse": raise_too_many_elements,
    }
    lines = ["def step(d, p, end, unknown):", f"    left = {ELEMENTS_MAX}", *write(names), "    return p"]
    exec("\n".join(lines), names)
    step: Step = names["step"]
    return step


def _struct_lines(entity: Any, names: dict[str, Any], depth: int) -> Iterator[str]:
    """Yield the source lines that skip an entity, indented by ``depth`` levels.

    In the generated code, ``d`` is the request's data and ``p`` is the position in it. ``names`` holds its
    globals.
    """
    is_flexible = entity.__flexible__
    indent = "    " * depth
    skippers_by_tag: dict[int, Step] = {}
    # Consecutive fields of fixed size are skipped with one addition.
    fixed_bytes = 0
    for field in fields(entity):
        kind = field.type
        kafka_type = field.metadata.get("kafka_type")
        if "tag" in field.metadata:
            skippers_by_tag[field.metadata["tag"]] = _tag_skipper(kind, kafka_type)
        elif kafka_type in _SIZES and not _is_array(kind):
            fixed_bytes += _SIZES[kafka_type]
        else:
            if fixed_bytes:
                yield f"{indent}p += {fixed_bytes}"
                fixed_bytes = 0
            yield from _field_lines(kind, kafka_type, is_flexible, names, depth)
    if fixed_bytes:
        yield f"{indent}p += {fixed_bytes}"

    # A flexible structure ends with its number of tagged fields, which is almost always 0.
    if is_flexible:
        # The generated code finds this structure's tag table in a global. ``names`` only grows, so its size
        # makes the global's name unique.
        name = f"tags{len(names)}"
        names[name] = skippers_by_tag
        yield f"{indent}if d[p]: p = skip_tags({name}, d, p, end, unknown)"
        yield f"{indent}else: p += 1"


def _is_array(kind: Any) -> bool:
    """Return whether ``kind`` is an array type, nullable or not."""
    options = typing.get_args(kind) if isinstance(kind, types.UnionType) else (kind,)
    return any(typing.get_origin(option) is tuple for option in options)


def _tag_skipper(kind: Any, kafka_type: str | None) -> Step:
    if kafka_type in _SIZES:
        return lambda _data, position, _end, _unknown: position + _SIZES[kafka_type]
    return _compile(lambda names: _field_lines(kind, kafka_type, is_flexible=True, names=names, depth=1))


def _field_lines(
    kind: Any, kafka_type: str | None, is_flexible: bool, names: dict[str, Any], depth: int
) -> Iterator[str]:
    """Yield the source lines that skip a variable-size field.

    In the generated code, ``d`` is the request's data, ``p`` is the position in it, and ``left`` is the
    number of array elements that the request may still have.
    """
    indent = "    " * depth
    is_optional = isinstance(kind, types.UnionType)
    if is_optional:
        (kind,) = (option for option in typing.get_args(kind) if option is not types.NoneType)

    if is_dataclass(kind):
        if is_optional:
            # A nullable structure begins with a signed byte, which is negative if the structure is null.
            yield f"{indent}p += 1"
            yield f"{indent}if d[p - 1] < 128:"
        yield from _struct_lines(kind, names, depth + is_optional)
        return

    # Strings, byte strings and arrays begin with their length, which is -1 for null.
    count = f"n{depth}"
    # A flexible length is a varint that holds the length plus one. The common case of one byte is read
    # inline.
    if is_flexible:
        yield f"{indent}{count} = d[p] - 1; p += 1"
        yield f"{indent}if {count} > 126: {count}, p = varint(d, p - 1)"
    else:
        size = 2 if kafka_type == "string" and typing.get_origin(kind) is not tuple else 4
        yield f"{indent}{count} = i{8 * size}(d, p)[0]; p += {size}"
    if typing.get_origin(kind) is not tuple:
        yield f"{indent}if {count} > 0: p += {count}"
        return

    # The field is an array. Each element takes at least one byte, so reject a count beyond the remaining
    # data.
    element = typing.get_args(kind)[0]
    yield f"{indent}if {count} > end - p: raise IndexError"
    yield f"{indent}if {count} > 0: left -= {count}"
    yield f"{indent}if left < 0: refuse()"
    if kafka_type in _SIZES:
        yield f"{indent}if {count} > 0: p += {count} * {_SIZES[kafka_type]}"
        return

    yield f"{indent}for _ in range({count}):"
    if is_dataclass(element):
        yield from _struct_lines(element, names, depth + 1)
    else:
        yield from _field_lines(element, kafka_type, is_flexible, names, depth + 1)


def raise_too_many_elements() -> NoReturn:
    """Raise ProtocolError for a request whose arrays have more than ELEMENTS_MAX elements in total."""
    raise ProtocolError(f"a request must have at most {ELEMENTS_MAX} elements in all of its arrays together")


def skip_tags(
    tags: dict[int, Step], data: memoryview, position: int, end: int, unknown: UnknownTags | None
) -> int:
    """Skip a section of tagged fields in a Kafka request, and return the position after the section.

    The section begins at ``position`` with the number of fields. ``tags`` maps each known tag to the function
    that skips its field. Fields with other tags are added to ``unknown``, so that the caller can remove them
    from the request. If ``unknown`` is None, such a field is an error.

    Raises:
        IndexError: a field is invalid or truncated, or there are too many.
    """
    count_position = position
    count = data[position]
    if count >= 0x80:
        raise IndexError  # No real client sends 128 or more tagged fields.
    position += 1

    for _ in range(count):
        begin = position
        # The tag and the size are plain varints, but ``read_length`` subtracts one from what it reads.
        tag_minus_one, position = read_length(data, position)
        size_minus_one, position = read_length(data, position)
        field_end = position + size_minus_one + 1
        if field_end > end:
            raise IndexError
        step = tags.get(tag_minus_one + 1)
        if step is not None:
            # Pass None to reject unknown tags nested in this field, because removing one would invalidate the
            # field's size.
            if step(data, position, end, None) > field_end:
                raise IndexError
        elif unknown is None or len(unknown) == _UNKNOWN_TAGS_MAX:
            raise IndexError
        else:
            unknown.append((count_position, begin, field_end))
        position = field_end
    return position


def read_length(data: memoryview, position: int) -> tuple[int, int]:
    """Read a compact length (an unsigned varint minus one), and return it with the position after it.

    The varint's size is limited. Each step takes time proportional to the number's length, so an endless
    varint would take minutes to read.
    """
    value = shift = 0
    while (byte := data[position]) >= 0x80:
        if shift > _VARINT_BITS_MAX:
            raise IndexError
        value |= (byte & 0x7F) << shift
        shift += 7
        position += 1
    return (value | byte << shift) - 1, position + 1
