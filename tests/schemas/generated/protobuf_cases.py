"""Draws proto2 and proto3 files from the whole language, and writes values for them with Google's library."""

from datetime import date
from itertools import count
from random import Random
from typing import Any

from google.protobuf import (
    any_pb2,
    duration_pb2,
    empty_pb2,
    field_mask_pb2,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from google.type import date_pb2, timeofday_pb2

from tests.schemas.generated import cases
from tests.schemas.generated.cases import TEXT, Case, Value, draw_integer

MODULES = (any_pb2, duration_pb2, empty_pb2, field_mask_pb2, struct_pb2, timestamp_pb2, wrappers_pb2)
IMPORTS = [module.DESCRIPTOR for module in (*MODULES, date_pb2, timeofday_pb2)]
WELL_KNOWN = [message.full_name for file in IMPORTS for message in file.message_types_by_name.values()]
TIMES = ["google.protobuf.Timestamp", "google.protobuf.Duration", "google.type.Date", "google.type.TimeOfDay"]
RANGES = {
    **dict.fromkeys((Field.TYPE_INT32, Field.TYPE_SINT32, Field.TYPE_SFIXED32), (-(2**31), 2**31 - 1)),
    **dict.fromkeys((Field.TYPE_INT64, Field.TYPE_SINT64, Field.TYPE_SFIXED64), (-(2**63), 2**63 - 1)),
    **dict.fromkeys((Field.TYPE_UINT32, Field.TYPE_FIXED32), (0, 2**32 - 1)),
    **dict.fromkeys((Field.TYPE_UINT64, Field.TYPE_FIXED64), (0, 2**64 - 1)),
}
KEYS = [*RANGES, Field.TYPE_BOOL, Field.TYPE_STRING, Field.TYPE_STRING]
SCALARS = [*KEYS, Field.TYPE_FLOAT, Field.TYPE_DOUBLE, Field.TYPE_BYTES]


class FileGenerator:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.is_proto2 = random.random() < 0.4
        self.file = FileDescriptorProto(
            name="shop.proto", package="shop", dependency=[i.name for i in IMPORTS]
        )
        self.file.syntax = "proto2" if self.is_proto2 else "proto3"
        self._numbers = count()
        self._messages: list[str] = []

    def message(self, depth: int) -> str:
        message = self.file.message_type.add(name=f"M{next(self._numbers)}")
        name = f".shop.{message.name}"
        # The message is listed before its fields are drawn, so that they may refer to it.
        self._messages.append(name)
        self._fill(message, name, depth)
        if self.is_proto2 and self.random.random() < 0.15:
            message.extension_range.add(start=100, end=200)
            extension = {"number": 100, "type": Field.TYPE_INT32, "label": Field.LABEL_OPTIONAL}
            self.file.extension.add(name=f"more_{message.name}", extendee=name, **extension)
        return name

    def _fill(self, message: DescriptorProto, name: str, depth: int) -> None:
        random = self.random
        size = random.randint(1, 5) if depth == 0 else random.randint(0, 3)
        in_oneof = random.choice([0, 0, 2, 3]) if size else 0
        if in_oneof:
            message.oneof_decl.add(name="choice")
        for index, number in enumerate(random.sample([1, 2, 3, 15, 16, 2048, 2**29 - 1], size)):
            field = message.field.add(name=f"field_{index}", number=number, label=Field.LABEL_OPTIONAL)
            shape = "oneof" if index < in_oneof else random.choice(["one", "one", "optional", "list", "map"])
            if shape == "map":
                self._make_map(message, name, field, depth)
                continue
            if self.is_proto2 and depth < 2 and random.random() < 0.15:
                group = message.nested_type.add(name=field.name.capitalize())
                field.type, field.type_name = Field.TYPE_GROUP, f"{name}.{group.name}"
                self._fill(group, field.type_name, depth + 1)
            else:
                self._set_type(field, depth)
            self._set_shape(message, field, shape)

    def _set_shape(self, message: DescriptorProto, field: Field, shape: str) -> None:
        if shape == "oneof":
            field.oneof_index = 0
        elif shape == "list":
            field.label = Field.LABEL_REPEATED
            if field.type in RANGES and self.random.random() < 0.5:
                field.options.packed = self.is_proto2
        elif shape == "optional" and not self.is_proto2:
            field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
            message.oneof_decl.add(name=f"_{field.name}")
        elif shape == "optional" and field.type in SCALARS:
            field.label = Field.LABEL_REQUIRED
        elif self.is_proto2 and field.type in RANGES:
            field.default_value = "7"

    def _make_map(self, message: DescriptorProto, name: str, field: Field, depth: int) -> None:
        entry = message.nested_type.add(name=field.name.title().replace("_", "") + "Entry")
        entry.options.map_entry = True
        entry.field.add(name="key", number=1, label=Field.LABEL_OPTIONAL, type=self.random.choice(KEYS))
        self._set_type(
            entry.field.add(name="value", number=2, label=Field.LABEL_OPTIONAL), depth, in_map=True
        )
        field.label, field.type, field.type_name = (
            Field.LABEL_REPEATED,
            Field.TYPE_MESSAGE,
            f"{name}.{entry.name}",
        )

    def _set_type(self, field: Field, depth: int, in_map: bool = False) -> None:
        random = self.random
        kind = random.choice(
            ["scalar"] * 4 + ["enum", "enum", "time", "known", "earlier"] + ["new"] * (2 - depth)
        )
        if kind == "scalar":
            field.type = random.choice(SCALARS)
        elif kind == "enum":
            field.type, field.type_name = (
                Field.TYPE_ENUM,
                self._enum(starts_at_zero=in_map or not self.is_proto2),
            )
        else:
            names = {"time": TIMES, "known": [*WELL_KNOWN, *3 * ["google.protobuf.Struct"]]}.get(kind)
            name = f".{random.choice(names)}" if names else random.choice(self._messages)
            field.type, field.type_name = (
                Field.TYPE_MESSAGE,
                self.message(depth + 1) if kind == "new" else name,
            )

    def _enum(self, starts_at_zero: bool) -> str:
        enum = self.file.enum_type.add(name=f"E{next(self._numbers)}")
        numbers = [0 if starts_at_zero else 3, *self.random.choices([1, 2, -1, 2**31 - 1, -(2**31)], k=2)]
        if len(set(numbers)) < len(numbers):
            enum.options.allow_alias = True
        for letter, number in zip("ABC", numbers, strict=True):
            enum.value.add(name=f"{enum.name}_{letter}", number=number)
        return f".shop.{enum.name}"


class ValueGenerator:
    """Fills messages, and returns the cells that they should become."""

    def __init__(self, random: Random, is_proto2: bool) -> None:
        self.random = random
        self.is_proto2 = is_proto2
        self.unfit: set[str] = set()
        self._column = ""

    def fill(self, message: Any, enclosing: tuple[str, ...] = ()) -> Any:
        descriptor = message.DESCRIPTOR
        message.SetInParent()
        if descriptor.full_name in TIMES:
            return getattr(self, f"_fill_{descriptor.name.lower()}")(message)

        is_recursive = descriptor.full_name in enclosing
        unfit_before = set(self.unfit)
        chosen = {oneof.name: self.random.choice(oneof.fields).name for oneof in descriptor.oneofs}
        cells = {}
        for field in descriptor.fields:
            if not enclosing:
                self._column = field.name
            is_other_choice = field.containing_oneof and chosen[field.containing_oneof.name] != field.name
            is_too_deep = field.message_type is not None and len(enclosing) > 4
            is_absent = not field.is_required and (
                is_other_choice or is_too_deep or self.random.random() < 0.2
            )
            cells[field.name] = self._fill_field(
                message, field, is_absent, (*enclosing, descriptor.full_name)
            )
        for extension in descriptor.file.pool.FindAllExtensions(descriptor):
            if self.random.random() < 0.3:
                message.Extensions[extension] = 5
                self.unfit.add(self._column if enclosing else extension.full_name)

        if is_recursive:  # The column has the serialized message, which keeps everything.
            self.unfit = unfit_before
            return TEXT
        return cells["value"] if descriptor.file.name == wrappers_pb2.DESCRIPTOR.name else cells

    def _fill_field(self, message: Any, field: Any, is_absent: bool, enclosing: tuple[str, ...]) -> Any:
        target = getattr(message, field.name)
        size = 0 if is_absent else self.random.randint(1, 2)
        if field.message_type is not None and field.message_type.GetOptions().map_entry:
            key_field, item_field = field.message_type.fields
            keys = dict.fromkeys(self._scalar(key_field) for _ in range(size))
            if item_field.message_type is not None:
                return {key: self.fill(target[key], enclosing) for key in keys}
            target.update({key: self._scalar(item_field) for key in keys})
            return {key: _cell(item_field, item) for key, item in target.items()}
        if field.is_repeated:
            if field.message_type is not None:
                return [self.fill(target.add(), enclosing) for _ in range(size)]
            target.extend(self._scalar(field) for _ in range(size))
            return [_cell(field, item) for item in target]

        if is_absent:
            return None if field.has_presence else _cell(field, target)
        if field.message_type is not None:
            return self.fill(target, enclosing)
        setattr(message, field.name, self._scalar(field))
        return _cell(field, getattr(message, field.name))

    def _scalar(self, field: Any) -> Any:
        random = self.random
        if field.type == Field.TYPE_ENUM:
            # A producer with a newer schema may send a number that this enum lacks.
            newer = [] if field.enum_type.is_closed else [77]
            return random.choice([*field.enum_type.values_by_number, *newer])
        if field.type in RANGES:
            low, high = RANGES[field.type]
            # Iceberg and Delta reject the upper half of a uint64, which would leave few rows to compare.
            return draw_integer(random, low, high if random.random() < 0.2 else min(high, 2**63 - 1))
        if field.type in (Field.TYPE_FLOAT, Field.TYPE_DOUBLE):
            return cases.draw_float(random, 32 if field.type == Field.TYPE_FLOAT else 64)
        if field.type == Field.TYPE_BOOL:
            return random.random() < 0.5
        return cases.draw_text(random) if field.type == Field.TYPE_STRING else cases.draw_bytes(random)

    def _is_unfit(self, chance: float) -> bool:
        is_unfit = self.random.random() < chance
        if is_unfit:
            self.unfit.add(self._column)
        return is_unfit

    def _fill_timestamp(self, message: Any) -> int:
        message.seconds = draw_integer(
            self.random, cases.FIRST_DAY * 86_400, cases.LAST_DAY * 86_400 + 86_399
        )
        message.nanos = draw_integer(self.random, 0, 10**9 - 1)
        if self._is_unfit(0.03):
            message.seconds = self.random.choice([2**63 - 1, -(2**63)])
        return message.seconds * 10**6 + message.nanos // 1000

    def _fill_duration(self, message: Any) -> int:
        sign = self.random.choice([1, -1])
        seconds, nanos = (
            draw_integer(self.random, 0, 315_576_000_000),
            draw_integer(self.random, 0, 10**9 - 1),
        )
        message.seconds, message.nanos = sign * seconds, sign * nanos
        return sign * (seconds * 10**6 + nanos // 1000)

    def _fill_date(self, message: Any) -> int:
        days = draw_integer(self.random, cases.FIRST_DAY, cases.LAST_DAY)
        message.year, message.month, message.day = date.fromordinal(days - cases.FIRST_DAY + 1).timetuple()[
            :3
        ]
        if self._is_unfit(0.15):
            for name in self.random.choice([["year"], ["day"], ["month", "day"], ["year", "month", "day"]]):
                message.ClearField(name)
        return days

    def _fill_timeofday(self, message: Any) -> int:
        seconds = draw_integer(self.random, 0, 86_399)
        message.hours, message.minutes, message.seconds = seconds // 3600, seconds // 60 % 60, seconds % 60
        message.nanos = draw_integer(self.random, 0, 10**9 - 1)
        if self._is_unfit(0.1):
            setattr(message, *self.random.choice([("hours", 24), ("seconds", 60)]))
        return seconds * 10**6 + message.nanos // 1000


def _cell(field: Any, value: Any) -> Any:
    if field.enum_type is not None:
        return next((known.name for known in field.enum_type.values if known.number == value), str(value))
    return repr(value) if isinstance(value, float) else value


def _cut_nanoseconds(message: Any) -> None:
    """Cut all times to microseconds, which the manual names as the precision of their columns."""
    if message.DESCRIPTOR.full_name in TIMES and hasattr(message, "nanos"):
        message.nanos = int(message.nanos / 1000) * 1000
    for field, value in message.ListFields():
        if field.message_type is not None:
            items = value.values() if field.message_type.GetOptions().map_entry else value
            for item in items if field.is_repeated else [value]:
                if hasattr(item, "DESCRIPTOR"):
                    _cut_nanoseconds(item)


def draw_case(seed: int) -> Case:
    random = Random(seed)
    generator = FileGenerator(random)
    name = generator.message(0)
    pool = DescriptorPool()
    for file in IMPORTS:
        pool.AddSerializedFile(file.serialized_pb)
    pool.AddSerializedFile(generator.file.SerializeToString())
    message_class = GetMessageClass(pool.FindMessageTypeByName(name[1:]))

    values = []
    for _ in range(cases.VALUES_PER_SCHEMA):
        filler = ValueGenerator(random, generator.is_proto2)
        message = message_class()
        row = filler.fill(message)
        values.append(Value(message.SerializeToString(deterministic=True), row, frozenset(filler.unfit)))

    def parse(encoded: bytes) -> Any:
        message = message_class.FromString(encoded)
        _cut_nanoseconds(message)
        # Unlike the messages themselves, their bytes are equal if they have NaN.
        return message.SerializeToString(deterministic=True)

    return Case(message_class, " ".join(str(generator.file).split()), values, parse)
