"""Converts plain Avro values from the schema that they were written with to the reader's schema.

The rules are those of Avro 1.12, "Schema Resolution". In addition, a time is converted to the reader's unit,
and a decimal to the reader's scale. fastavro's own resolution cannot be used with plain schemas
(``avro_plain.py``).
"""

import struct
from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final, NoReturn

from raftlog.schemas.avro_plain import (
    NAMED_KINDS,
    Avro,
    Converter,
    Reference,
    branch_key,
    bytes_of_decimal,
    decimal_of,
    definition_of,
    is_decimal,
    kind_of,
    only_branch,
    plain_default,
    time_type_of,
)

Definition = Mapping[str, Any]


def _to_float(number: int) -> float:
    return float(struct.unpack("<f", struct.pack("<f", number))[0])


def _unchanged(value: Any) -> Any:
    return value


_PROMOTIONS: Final[Mapping[tuple[str, str], Converter]] = {
    ("int", "long"): _unchanged,
    ("int", "float"): _to_float,
    ("int", "double"): float,
    ("long", "float"): _to_float,
    ("long", "double"): float,
    ("float", "double"): _unchanged,
    ("string", "bytes"): str.encode,
    ("bytes", "string"): bytes.decode,
}


def resolver(written: Avro, wanted: Avro, where: str = "") -> Converter:
    """Return a function that converts a plain value of the type ``written`` to one of the type ``wanted``.

    The function raises ValueError for a value that cannot be converted. Other values of the same schema may
    still be convertible, for example those of another branch.

    Args:
        where: The name of the field, for errors.
    """
    # Only whole schemas are compared, because equal parts may refer to recursive records that differ.
    if not where and written == wanted:
        return _unchanged
    if isinstance(written, Reference):
        # The type is recursive, so each level of the function is created only when a value reaches it.
        inner = cache(partial(resolver, written.target, wanted, where))
        return lambda value: inner()(value)

    old = definition_of(written)
    new = definition_of(wanted)
    if old["type"] == "union":
        return _from_union(old["branches"], wanted, where)
    if new["type"] == "union":
        return _to_union(written, new["branches"], where)
    if not _matches(old, new):
        return partial(_reject, f"{where or 'the value'} was written as {_shown(old)}, not {_shown(new)}")

    if new["type"] == "record":
        return _record_resolver(old, new, where)
    if new["type"] == "array":
        convert = resolver(old["items"], new["items"], f"{where}[]")
        return lambda items: [convert(item) for item in items]
    if new["type"] == "map":
        convert = resolver(old["values"], new["values"], f"{where}[]")
        return lambda items: {key: convert(item) for key, item in items.items()}
    if new["type"] == "enum":
        return partial(_resolve_symbol, new, where)
    return _scalar_resolver(old, new, where)


def names_match(written: Avro, wanted: Avro) -> bool:
    """Return whether the writer's named type matches the reader's name or one of its aliases, ignoring
    namespaces.
    """
    names = (wanted["name"], *wanted.get("aliases", ()))
    return written["name"].rpartition(".")[2] in (name.rpartition(".")[2] for name in names)


def _matches(old: Definition, new: Definition) -> bool:
    if old["type"] != new["type"]:
        return (old["type"], new["type"]) in _PROMOTIONS
    return old["type"] not in NAMED_KINDS or (names_match(old, new) and old.get("size") == new.get("size"))


def _shown(definition: Definition) -> str:
    return str(definition.get("name") or definition.get("logicalType") or definition["type"])


def _reject(reason: str, value: Any) -> NoReturn:
    raise ValueError(reason)


def _from_union(branches: list[Avro], wanted: Avro, where: str) -> Converter:
    convert_null = resolver("null", wanted, where)
    if (branch := only_branch(branches)) is not None:
        convert = resolver(branch, wanted, where)
        return lambda value: convert_null(None) if value is None else convert(value)

    by_key = {branch_key(index): resolver(branch, wanted, where) for index, branch in enumerate(branches)}

    def convert_branch(value: dict[str, Any] | None) -> Any:
        if value is None:
            return convert_null(None)
        ((key, inner),) = value.items()
        return by_key[key](inner)

    return convert_branch


def _to_union(written: Avro, branches: list[Avro], where: str) -> Converter:
    old = definition_of(written)
    definitions = [definition_of(branch) for branch in branches]
    matching = [index for index, new in enumerate(definitions) if _matches(old, new)]
    if not matching:
        return partial(_reject, f"{where} was written as {_shown(old)}, for which its union has no branch")

    def differences(index: int) -> list[bool]:
        new = definitions[index]
        return [old.get(attribute) != new.get(attribute) for attribute in ("type", "name", "logicalType")]

    # The same type is preferred to an earlier branch that needs a promotion, or that has another namespace.
    index = min(matching, key=differences)
    convert = resolver(written, branches[index], where)
    if only_branch(branches) is not None or kind_of(written) == "null":
        return convert
    key = branch_key(index)
    return lambda value: {key: convert(value)}


def _record_resolver(old: Definition, new: Definition, where: str) -> Converter:
    written_types = {field["name"]: field["type"] for field in old["fields"]}
    own_names = {field["name"] for field in new["fields"]}
    sources: list[tuple[str, str, Converter]] = []
    defaults = {}
    for field in new["fields"]:
        name = field["name"]
        path = f"{where}.{name}" if where else name
        aliases = [alias for alias in field.get("aliases", ()) if alias not in own_names]
        source = next((source for source in (name, *aliases) if source in written_types), None)
        if source is not None:
            sources.append((name, source, resolver(written_types[source], field["type"], path)))
        elif "default" not in field:
            return partial(_reject, f"{path} is missing, and has no default")
        else:
            try:
                defaults[name] = plain_default(field["type"], field["default"])
            except ValueError as error:
                return partial(_reject, f"{path} is missing, and {error}")

    return lambda record: {name: convert(record[source]) for name, source, convert in sources} | defaults


def _resolve_symbol(new: Definition, where: str, symbol: str) -> str:
    if symbol in new["symbols"]:
        return symbol
    if "default" not in new:
        raise ValueError(f"{where} has the symbol {symbol}, which the enum {new['name']} lacks")
    return str(new["default"])


def _scalar_resolver(old: Definition, new: Definition, where: str) -> Converter:
    if is_decimal(old) and is_decimal(new) and old.get("scale", 0) != new.get("scale", 0):
        return partial(_rescale_decimal, old, new, where)

    old_time = time_type_of(old)
    new_time = time_type_of(new)
    if old_time is None or new_time is None or old_time == new_time:
        return _PROMOTIONS.get((old["type"], new["type"]), _unchanged)
    (old_measure, old_units), (new_measure, new_units) = old_time, new_time
    if old_measure != new_measure:
        return partial(_reject, f"{where} was written as {_shown(old)}, not {_shown(new)}")
    return lambda number: number * new_units // old_units


def _rescale_decimal(old: Definition, new: Definition, where: str, encoded: bytes) -> bytes:
    try:
        return bytes_of_decimal(new, decimal_of(old, encoded))
    except ValueError as error:
        raise ValueError(f"{where} {error}") from None
