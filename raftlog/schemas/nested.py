"""Checks and converts the parts of nested columns, without creating a Python object per row.

A *part* is a column, a field of a struct, or the items of a list or map. A path names a part. Only the parts
that have a check or a conversion are visited, so the other parts cost nothing.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

import pyarrow.compute as pc

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import Booleans, Integers, np, pa
from raftlog.schemas.fields import is_list
from raftlog.schemas.partial_rows import Loss, add_loss
from raftlog.schemas.value_schema import Decoded, spread

Path: TypeAlias = tuple[str, ...]
ITEMS: Final = "[]"
"""The step of a path that leads to the items of a list, or to the values of a map."""


class Fault(NamedTuple):
    """Values that cannot be kept for one reason."""

    is_faulty: Booleans
    path: Path
    reason: str
    """The rest of a sentence that begins with the name of the part."""

    def __str__(self) -> str:
        return f"{name_of(self.path)} {self.reason}"


Check: TypeAlias = Callable[[pa.Array], Iterable[tuple[pa.BooleanArray, str]]]
"""A function that yields a mask of a part's faulty values, with the reason. A null in a mask is no fault."""
Conversion: TypeAlias = Callable[[pa.Array], pa.Array]


def name_of(path: Path) -> str:
    """Return the name of a part for messages, such as ``lines[].price``."""
    return ".".join(path).replace(f".{ITEMS}", ITEMS) or "the value"


def find_faults(array: pa.Array, checks: Mapping[Path, Check], path: Path = ()) -> Iterator[Fault]:
    """Run the checks on the parts of an array. The mask of each fault has one entry per item of ``array``."""
    if () in checks:
        for mask, reason in checks[()](array):
            if mask.true_count:
                yield Fault(as_mask(mask), path, reason)

    for step, inner_checks in _by_first_step(checks).items():
        if step != ITEMS:
            yield from find_faults(pc.struct_field(array, [step]), inner_checks, (*path, step))
            continue
        for fault in find_faults(items_of(array), inner_checks, (*path, step)):
            owners = np.repeat(np.arange(len(array)), lengths_of_lists(array))
            is_faulty = np.zeros(len(array), bool)
            is_faulty[owners[fault.is_faulty]] = True
            yield fault._replace(is_faulty=is_faulty)


def convert_parts(array: pa.Array, conversions: Mapping[Path, Conversion]) -> pa.Array:
    """Return the array with the conversions applied to its parts, innermost first."""
    by_step = _by_first_step(conversions)
    if ITEMS in by_step:
        array = _with_items(array, convert_parts(items_of(array), by_step[ITEMS]))
    elif by_step:
        names = array.type.names
        parts = [
            convert_parts(part, by_step[name]) if name in by_step else part
            for name, part in zip(names, array.flatten(), strict=True)
        ]
        array = pa.StructArray.from_arrays(parts, names, mask=_null_mask(array))
    return conversions[()](array) if () in conversions else array


def without_faults(read: Decoded, faults: Iterable[Fault]) -> Decoded:
    """Report the faulty rows of a read, and make only their faulty columns null.

    The other columns keep their values, so that a program that does not use the faulty one is not affected.
    """
    columns, reasons = read
    for fault in faults:
        for row in np.flatnonzero(fault.is_faulty).tolist():
            # A fault of the record itself, such as a missing required field, affects none of the others.
            add_loss(reasons, row, Loss.of(str(fault), fault.path[:1]))
        if not fault.path:
            continue
        parts = columns.flatten()
        number = columns.type.get_field_index(fault.path[0])
        is_kept = ~fault.is_faulty
        parts[number] = spread(parts[number].filter(pa.array(is_kept)), is_kept)
        columns = pa.StructArray.from_arrays(parts, fields=list(columns.type), mask=_null_mask(columns))
    return Decoded(columns, reasons)


def reject_faults(columns: pa.StructArray, checks: Mapping[Path, Check]) -> None:
    """Raise InvalidRecord if a row that is to be written fails one of the checks."""
    for fault in find_faults(columns, checks):
        raise InvalidRecord(f"row {int(fault.is_faulty.argmax())} does not match the schema: {fault}")


def parts_of_type(kind: pa.DataType, path: Path = ()) -> Iterator[tuple[Path, pa.DataType]]:
    """Yield the path and the type of each part of a type, beginning with the type itself."""
    yield path, kind
    if pa.types.is_struct(kind):
        for field in kind:
            yield from parts_of_type(field.type, (*path, field.name))
    elif pa.types.is_map(kind):
        yield from parts_of_type(kind.item_type, (*path, ITEMS))
    elif is_list(kind):
        yield from parts_of_type(kind.value_type, (*path, ITEMS))


def items_of(array: pa.Array) -> pa.Array:
    """Return the items of all lists, or the values of all maps."""
    if pa.types.is_map(array.type):
        _, values = entries_of(array)
        return values
    return pc.list_flatten(array)


def entries_of(maps: pa.Array) -> tuple[pa.Array, pa.Array]:
    """Return the keys and the values of all maps.

    The attributes ``keys`` and ``items`` of a sliced array would also have the entries outside the slice.
    """
    keys, values = _as_lists(maps).flatten().flatten()
    return keys, values


def as_mask(flags: pa.BooleanArray) -> Booleans:
    """Convert Arrow booleans to a NumPy mask, in which null is false."""
    mask: Booleans = flags.fill_null(False).to_numpy(zero_copy_only=False)
    return mask


def _by_first_step(steps: Mapping[Path, Callable[..., object]]) -> dict[str, dict[Path, Conversion]]:
    """Group the functions of inner parts by the first step of their paths, and remove that step."""
    groups: dict[str, dict[Path, Conversion]] = {}
    for path, function in steps.items():
        if path:
            groups.setdefault(path[0], {})[path[1:]] = function
    return groups


def _as_lists(array: pa.Array) -> pa.Array:
    """View maps as lists of their entries, because Arrow's list functions do not accept maps."""
    if not pa.types.is_map(array.type):
        return array
    return array.view(pa.list_(array.type.field(0)))


def lengths_of_lists(array: pa.Array) -> Integers:
    """Return the length of each list or map, which is 0 for null."""
    known = pc.list_value_length(_as_lists(array))
    lengths: Integers = (known.fill_null(0) if known.null_count else known).to_numpy()
    return lengths


def _with_items(array: pa.Array, items: pa.Array) -> pa.Array:
    """Return lists or maps like those of ``array``, but with other items or values."""
    offsets = np.zeros(len(array) + 1, np.int32)
    np.cumsum(lengths_of_lists(array), out=offsets[1:])
    if pa.types.is_map(array.type):
        keys, _ = entries_of(array)
        return pa.MapArray.from_arrays(pa.array(offsets), keys, items, mask=_null_mask(array))
    return pa.ListArray.from_arrays(pa.array(offsets), items, mask=_null_mask(array))


def _null_mask(array: pa.Array) -> pa.BooleanArray | None:
    return array.is_null() if array.null_count else None
