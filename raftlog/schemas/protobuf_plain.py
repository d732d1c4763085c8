"""Converts between the columns of a Protobuf message and those of a plain message with the same encoding.

ptars replaces whatever it cannot convert with a default, and reports nothing. It is therefore given a *plain
message*, which has only numbers, strings, bytes and nested messages:

- An enum is its number.
- A message that contains its own type is its serialized bytes.
- A well-known type, such as ``Timestamp`` or ``Date``, is an ordinary message.
- A float is the integer with the same bits, because ptars would omit -0.0 like the default 0.0.
- A group is a message, which is the only change to the encoding (see ``protobuf_groups.py``).
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import combinations, count, takewhile
from typing import Any, Final

import pyarrow.compute as pc
from google.protobuf.descriptor import Descriptor, EnumDescriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from raftlog.record.arrow import pa
from raftlog.schemas.nested import ITEMS, Check, Conversion, Path
from raftlog.schemas.protobuf_times import TIME_TYPES, Faults, WellKnown

_FLOAT_BITS: Final = {
    FieldDescriptor.TYPE_FLOAT: (FieldDescriptor.TYPE_FIXED32, pa.uint32()),
    FieldDescriptor.TYPE_DOUBLE: (FieldDescriptor.TYPE_FIXED64, pa.uint64()),
}
_ENUM_NUMBER: Final = re.compile(r"-?[0-9]{1,10}")
_NAMES_SHOWN_MAX: Final = 10


class PlainMessage:
    """The plain message for a message type, and the steps between the columns of the two.

    Args:
        descriptor: The message type.
        kind: Its columns.

    Attributes:
        descriptor: The plain message type.
        to_columns, to_plain: The conversions for reading and for writing.
        read_checks: The checks of the plain columns, which find what the message's columns cannot hold.
        write_checks: The checks of the message's columns, which find what the message cannot hold.
    """

    def __init__(self, descriptor: Descriptor, kind: pa.StructType) -> None:
        self.to_columns: dict[Path, Conversion] = {}
        self.to_plain: dict[Path, Conversion] = {}
        self.read_checks: dict[Path, Check] = {}
        self.write_checks: dict[Path, Check] = {}
        self._file = FileDescriptorProto(name="plain.proto", syntax="proto3")

        name = self._add_message(descriptor, kind, ())
        self._pool = DescriptorPool()
        self._pool.AddSerializedFile(self._file.SerializeToString())
        self.descriptor: Descriptor = self._pool.FindMessageTypeByName(name)

    def _new_message(self) -> DescriptorProto:
        return self._file.message_type.add(name=f"M{len(self._file.message_type)}")

    def _add_message(self, descriptor: Descriptor, kind: pa.StructType, path: Path) -> str:
        """Define the plain message for a message whose column is a struct, and return its name."""
        message = self._new_message()
        for column in kind:
            self._add_field(
                message, descriptor.fields_by_name[column.name], column.type, (*path, column.name)
            )

        declared = DescriptorProto()
        descriptor.CopyToProto(declared)
        required = [field.name for field in declared.field if field.label == field.LABEL_REQUIRED]
        oneofs = [[field.name for field in oneof.fields] for oneof in descriptor.oneofs]
        oneofs = [names for names in oneofs if len(names) > 1]
        if required or oneofs:
            self.read_checks[path] = self.write_checks[path] = partial(_check_presence, required, oneofs)
        return str(message.name)

    def _add_field(
        self, message: DescriptorProto, field: FieldDescriptor, kind: pa.DataType, path: Path
    ) -> None:
        """Add the plain form of a field to a plain message. ``kind`` is the type of the field's column."""
        plain = message.field.add(name=field.name, number=field.number, label=FieldDescriptor.LABEL_OPTIONAL)
        # Without this, the names a_b and aB, which proto2 allows, would clash.
        plain.json_name = f"f{field.number}"
        if pa.types.is_map(kind):
            self._set_map_type(message, plain, field, kind, path)
        elif pa.types.is_list(kind):
            plain.label = FieldDescriptor.LABEL_REPEATED
            self._set_type(plain, field, kind.value_type, (*path, ITEMS))
            self._reject_null_items(path)
        else:
            self._set_type(plain, field, kind, path)
            if field.has_presence:
                # This is how proto3 declares an optional field. Only then is a default written, and an absent
                # field read as null.
                plain.proto3_optional = True
                plain.oneof_index = len(message.oneof_decl)
                message.oneof_decl.add(name=f"Optional_{field.number}_")

    def _set_map_type(
        self,
        message: DescriptorProto,
        plain: FieldDescriptorProto,
        field: FieldDescriptor,
        kind: pa.MapType,
        path: Path,
    ) -> None:
        declared = field.message_type
        entry = message.nested_type.add(name=declared.name)
        entry.options.map_entry = True
        optional = FieldDescriptor.LABEL_OPTIONAL
        entry.field.add(name="key", number=1, label=optional, type=declared.fields_by_name["key"].type)
        value = entry.field.add(name="value", number=2, label=optional)
        self._set_type(value, declared.fields_by_name["value"], kind.item_type, (*path, ITEMS))
        self._reject_null_items(path)

        plain.label = FieldDescriptor.LABEL_REPEATED
        plain.type = FieldDescriptor.TYPE_MESSAGE
        plain.type_name = f".{message.name}.{entry.name}"

    def _reject_null_items(self, path: Path) -> None:
        items = (*path, ITEMS)
        self.write_checks[items] = partial(_check_items, self.write_checks.get(items))

    def _set_type(
        self, plain: FieldDescriptorProto, field: FieldDescriptor, kind: pa.DataType, path: Path
    ) -> None:
        """Set the type of a plain field, and note the steps for its values, whose type is ``kind``."""
        if field.enum_type is not None:
            plain.type = FieldDescriptor.TYPE_INT32
            enum = _Enum(field.enum_type)
            self._add_steps(path, WellKnown(enum.to_names, enum.to_numbers, check_column=enum.check_names))
        elif field.type in _FLOAT_BITS:
            plain.type, bits = _FLOAT_BITS[field.type]
            self._add_steps(path, WellKnown(partial(_view, kind), partial(_view, bits)))
        elif field.message_type is None:
            plain.type = field.type
        elif _is_serialized(field.message_type, kind):
            plain.type = FieldDescriptor.TYPE_BYTES
            check = partial(_check_serialized, GetMessageClass(field.message_type))
            self.read_checks[path] = self.write_checks[path] = check
        else:
            plain.type = FieldDescriptor.TYPE_MESSAGE
            add = self._add_message if pa.types.is_struct(kind) else self._add_well_known
            plain.type_name = f".{add(field.message_type, kind, path)}"

    def _add_well_known(self, descriptor: Descriptor, kind: pa.DataType, path: Path) -> str:
        """Define the plain message for a time or a wrapper such as ``Int64Value``. Return its name."""
        message = self._new_message()
        for field in descriptor.fields:
            plain_type, _ = _FLOAT_BITS.get(field.type, (field.type, None))
            message.field.add(
                name=field.name, number=field.number, label=FieldDescriptor.LABEL_OPTIONAL, type=plain_type
            )

        if descriptor.full_name in TIME_TYPES:
            self._add_steps(path, TIME_TYPES[descriptor.full_name])
        else:
            _, plain_kind = _FLOAT_BITS.get(descriptor.fields[0].type, (None, kind))
            self._add_steps(path, WellKnown(partial(_unwrap, kind), partial(_wrap, plain_kind)))
        return str(message.name)

    def _add_steps(self, path: Path, steps: WellKnown) -> None:
        self.to_columns[path] = steps.to_column
        self.to_plain[path] = steps.to_fields
        if steps.check_fields is not None:
            self.read_checks[path] = steps.check_fields
        if steps.check_column is not None:
            self.write_checks[path] = steps.check_column


class _Enum:
    """Converts between the numbers of an enum and its column, which has names.

    A number without a name, as a producer with a newer schema may send, is in the column as its digits.
    """

    def __init__(self, descriptor: EnumDescriptor) -> None:
        self._name = descriptor.full_name
        self._numbers = {value.name: value.number for value in descriptor.values}
        # Several names may have the same number. Protobuf's libraries then use the first.
        self._names = {value.number: value.name for value in reversed(descriptor.values)}
        from_zero = takewhile(self._names.__contains__, count())
        self._names_from_zero = pa.array([self._names[number] for number in from_zero], pa.string())

    def to_names(self, numbers: pa.Array) -> pa.Array:
        """Return the name of each number."""
        # Most enums count up from 0, so that a number is the position of its name.
        with suppress(IndexError):
            return self._names_from_zero.take(numbers)
        encoded = numbers.dictionary_encode()
        names = [self._names.get(number, str(number)) for number in encoded.dictionary.to_pylist()]
        return pa.array(names, pa.string()).take(encoded.indices)

    def to_numbers(self, names: pa.Array) -> pa.Array:
        """Return the number of each name, or null if the name is not valid."""
        encoded = names.dictionary_encode()
        numbers = [self._number_of(name) for name in encoded.dictionary.to_pylist()]
        return pa.array(numbers, pa.int32()).take(encoded.indices)

    def check_names(self, names: pa.Array) -> Faults:
        """Find the strings that are neither a name of the enum nor a number."""
        for name in names.unique().drop_null().to_pylist():
            if self._number_of(name) is None:
                known = ", ".join([*self._numbers][:_NAMES_SHOWN_MAX])
                more = ", …" if len(self._numbers) > _NAMES_SHOWN_MAX else ""
                reason = (
                    f"must be a number or a name of the enum {self._name} ({known}{more}), got {name!r:.100}"
                )
                yield pc.equal(names, name), reason

    def _number_of(self, name: str) -> int | None:
        if name in self._numbers:
            return int(self._numbers[name])
        if _ENUM_NUMBER.fullmatch(name) and -(2**31) <= int(name) < 2**31:
            return int(name)
        return None


def _is_serialized(descriptor: Descriptor, kind: pa.DataType) -> bool:
    """Return whether a message is in its column as bytes, because it is nested in its own type."""
    return bool(pa.types.is_binary(kind) and descriptor.full_name != "google.protobuf.BytesValue")


def _view(kind: pa.DataType, array: pa.Array) -> pa.Array:
    return array.view(kind)


def _unwrap(kind: pa.DataType, wrappers: pa.StructArray) -> pa.Array:
    return pc.struct_field(wrappers, "value").view(kind)


def _wrap(kind: pa.DataType, values: pa.Array) -> pa.StructArray:
    return pa.StructArray.from_arrays([values.view(kind)], ["value"], mask=values.is_null())


def _check_items(other_check: Check | None, items: pa.Array) -> Faults:
    if items.null_count:
        yield items.is_null(), "is null, but a repeated field or a map cannot hold null"
    if other_check is not None:
        yield from other_check(items)


def _check_presence(required: list[str], oneofs: list[list[str]], messages: pa.StructArray) -> Faults:
    """Find the messages that lack a required field, or that have two fields of a oneof."""
    parts = dict(zip(messages.type.names, messages.flatten(), strict=True))
    for name in required:
        yield pc.and_(messages.is_valid(), parts[name].is_null()), f"lacks the required field {name}"
    for names in oneofs:
        yield from _conflicts({name: parts[name].is_valid() for name in names})


def _conflicts(is_set: dict[str, pa.BooleanArray]) -> Iterator[tuple[pa.BooleanArray, str]]:
    # The pairs are compared only if there is a conflict, because a oneof may have hundreds of fields.
    counts: Any = sum(flags.cast(pa.int32()).to_numpy() for flags in is_set.values())
    if (counts > 1).any():
        for one, other in combinations(is_set, 2):
            reason = f"has both {one} and {other}, but these fields belong to one oneof"
            yield pc.and_(is_set[one], is_set[other]), reason


def _check_serialized(message_class: Any, bodies: pa.Array) -> Faults:
    if bodies.null_count < len(bodies):
        is_faulty = [body is not None and not _parses(message_class, body) for body in bodies.to_pylist()]
        yield pa.array(is_faulty), f"is not a valid serialized {message_class.DESCRIPTOR.full_name}"


def _parses(message_class: Any, body: bytes) -> bool:
    try:
        message_class.FromString(body)
    except DecodeError:
        return False
    return True
