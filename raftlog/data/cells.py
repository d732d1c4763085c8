"""Encodes the cells of a column that a function has returned as JSON, independently of each other.

Arrow gives a whole column one type, so it would add the keys of every dict to all the others. A column of
Python objects is therefore taken apart, down to its numbers, strings and times. Arrow encodes those in bulk,
as it does for ``write_topic``, and :mod:`~raftlog.util.json_values` converts every other type.
"""

from collections import defaultdict
from collections.abc import Hashable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from itertools import islice
from math import isnan
from typing import Any, Final

import msgspec
import orjson

from raftlog.data.restoring import check_digits, restored, type_at, with_former_integers
from raftlog.data.typed import plain_column
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.schemas.fields import Field, field_of, is_list
from raftlog.schemas.json_writing import texts_of
from raftlog.util import json_values

_ARROW_SCALARS: Final = frozenset({float, str, bytes, bytearray, date, datetime, time, timedelta})
_UNITS: Final = ("s", "ms", "us", "ns")
_NO_TYPE: Final = pa.null()


def cells_of(column: Any) -> list[Any]:
    """Return the cells of a column of any format."""
    return column.to_pylist() if isinstance(column, pa.Array | pa.ChunkedArray) else list(column)


def raw_texts(array: pa.Array, field: Field) -> list[msgspec.Raw]:
    """Return each item of an Arrow array as JSON."""
    return list(map(msgspec.Raw, texts_of(array, field).cast(pa.large_binary()).to_pylist()))


@dataclass(frozen=True)
class CellEncoder:
    """Encodes one column.

    Args:
        name: The column's name, for errors.
        is_from_frame: Whether the column belongs to a DataFrame, in which NaN stands for null.
        has_passed_numpy: Whether the function's input has passed through NumPy (see
            :mod:`~raftlog.data.restoring`).
        may_hide_integers: Whether NumPy has turned some of the input's integers into doubles. A new column of
            whole numbers is then written as integers, as it is in the batches that have no null.
    """

    name: str
    is_from_frame: bool
    has_passed_numpy: bool
    may_hide_integers: bool

    def encode(self, column: Any, given: pa.DataType) -> list[msgspec.Raw]:
        """Return each cell as JSON. ``given`` is the type of the input column of this name, or null.

        Raises:
            InvalidRecord: JSON cannot represent a cell.
        """
        try:
            return self._column(column, given)
        except (TypeError, ValueError, OverflowError, RecursionError, pa.ArrowException) as error:
            if isinstance(error, InvalidRecord | ConfigError):
                raise
            raise InvalidRecord(f"cannot encode the column {self.name!r} as JSON: {error}") from error

    def _column(self, column: Any, input_type: pa.DataType) -> list[msgspec.Raw]:
        """Return each cell of a column as JSON. The column is encoded in bulk if it has one type, and
        otherwise cell by cell.

        ``input_type`` is the type that the column had in the input of the user's function, or null for a new
        column.
        """
        if isinstance(column, pa.Array | pa.ChunkedArray):
            return self._encode_arrow_array(
                plain_column(pa.table({self.name: column}), self.name), input_type
            )

        if json_values.is_tensor(column):
            column = as_numpy(column)
        if (texts := self._encode_matrix(column)) is not None:
            return texts

        has_one_numpy_type = getattr(column, "ndim", 0) == 1 and column.dtype != object
        if has_one_numpy_type:
            column = _with_time_unit_for_arrow(column)
            with suppress(pa.ArrowNotImplementedError, ConfigError):  # such as pandas' periods
                return self._encode_arrow_array(pa.array(column, from_pandas=self.is_from_frame), input_type)

        cells = list(column)
        if self.is_from_frame:
            cells = _with_nan_as_none(cells)
        elif all(isinstance(cell, datetime) for cell in cells) and (times := _times_in_coarsest_unit(cells)):
            # Python datetimes are encoded in bulk too, in the coarsest unit that holds them all unchanged.
            return self._encode_arrow_array(times, input_type)

        return self._encode_cells(cells, input_type)

    def _encode_matrix(self, column: Any) -> list[msgspec.Raw] | None:
        """Return each row as JSON if the column is a matrix whose numbers need no restoring."""
        return json_rows(column) if is_matrix_of_numbers(column) and not self.may_hide_integers else None

    def _encode_arrow_array(self, array: pa.Array, input_type: pa.DataType) -> list[msgspec.Raw]:
        if self.has_passed_numpy and not _is_as_before_numpy(array.type):
            read = pa.schema({self.name: input_type})
            rows = restored(pa.table({self.name: array}), read)
            check_digits(rows, read, {})
            if self.may_hide_integers:
                rows = with_former_integers(rows, read)
            array = rows.column(0).combine_chunks()
        try:
            texts = raw_texts(array, field_of(pa.field(self.name, array.type)))
        except InvalidRecord as error:
            raise InvalidRecord(f"column {self.name!r}: {error.message}", hint=error.hint) from error
        return _as_integers(texts, array) if self.may_hide_integers and input_type == _NO_TYPE else texts

    def _encode_cells(self, cells: list[Any], input_type: pa.DataType) -> list[msgspec.Raw]:
        groups: dict[Hashable, list[int]] = defaultdict(list)
        for at, cell in enumerate(cells):
            groups[_kind_of(cell)].append(at)

        texts: dict[int, msgspec.Raw] = {}
        for positions in groups.values():
            texts.update(
                zip(
                    positions,
                    self._encode_cells_of_one_kind([cells[at] for at in positions], input_type),
                    strict=True,
                )
            )
        return [texts[at] for at in range(len(cells))]

    def _encode_cells_of_one_kind(self, cells: list[Any], input_type: pa.DataType) -> list[msgspec.Raw]:
        """Return each cell as JSON. All cells have the same type (see :func:`_kind_of`), so the first one
        decides how they are encoded.

        Simple values are encoded directly or by Arrow. Dicts and other lists are taken apart, and their
        contents are encoded recursively. ``input_type`` is the type that the cells had in the input of the
        user's function.
        """
        first = cells[0]
        kind = type(first)
        # This is None unless the cells are lists whose items all have one type.
        item_type = _item_type(first)

        # These need no conversion by Arrow, which would also limit integers to 64 bits and drop the zone of a
        # time of day.
        is_time_with_zone = kind is time and first.tzinfo
        if first is None or kind in (bool, int) or item_type in (bool, int) or is_time_with_zone:
            return [_raw(cell) for cell in cells]
        if isinstance(first, Mapping):
            return self._objects(cells, input_type)
        are_vectors = kind is np.ndarray and first.ndim == 1 and len(set(map(len, cells))) == 1
        if are_vectors and (rows := self._encode_matrix(np.stack(cells))) is not None:
            return rows
        if kind in _ARROW_SCALARS or item_type in (float, str) or _is_arrow_array_or_number(first):
            return self._encode_arrow_array(pa.array(cells), input_type)
        if isinstance(first, list | tuple):
            # Encode the items of all lists together, and then divide them among their lists again.
            texts = iter(
                self._encode_cells([item for cell in cells for item in cell], type_at(input_type, (None,)))
            )
            return [_raw(list(islice(texts, len(cell)))) for cell in cells]
        # Any other type, such as a tensor or a dataclass, is converted to a simpler one and then encoded.
        return self._encode_cells([_simpler(cell) for cell in cells], input_type)

    def _objects(self, cells: list[Mapping[Any, Any]], input_type: pa.DataType) -> list[msgspec.Raw]:
        known = {field.name: field.type for field in input_type} if pa.types.is_struct(input_type) else {}
        # Encode each known field as a column of its own, and all other fields together. The iterators return
        # the results in the order in which the objects are rebuilt below.
        texts = {
            name: iter(self._encode_cells([cell[name] for cell in cells if name in cell], kind))
            for name, kind in known.items()
        }
        others = iter(
            self._encode_cells([cell[name] for cell in cells for name in cell if name not in known], _NO_TYPE)
        )
        objects = [{name: next(texts.get(name, others)) for name in cell} for cell in cells]
        return list(map(_raw, _in_one_key_order(objects)))


def raw_cells(name: str, column: Any, *, is_from_frame: bool) -> list[bytes | None]:
    """Return each cell of a column as the raw value of a record.

    Raises:
        ConfigError: A cell has another type than bytes, a string or an array of numbers.
        InvalidRecord: A string is not valid Unicode, or an array has a null.
    """
    if isinstance(column, pa.Array | pa.ChunkedArray):
        column = _numpy_cells(name, plain_column(pa.table({name: column}), name))
    elif json_values.is_tensor(column):
        column = as_numpy(column)
    if is_matrix_of_numbers(column):
        return [row.tobytes() for row in little_endian(column)]
    # pandas has several ways to say null.
    cells = column.astype(object).where(column.notna(), None) if is_from_frame else column
    return [_raw_cell(name, cell) for cell in cells]


def _raw_cell(name: str, cell: Any) -> bytes | None:
    if cell is None:
        return None
    if isinstance(cell, bytes | bytearray | memoryview):
        return bytes(cell)
    if isinstance(cell, str):
        try:
            return cell.encode()
        except UnicodeError as error:
            raise InvalidRecord(f"cannot encode the column {name!r} as UTF-8: {error}") from error

    array = as_numpy(cell) if json_values.is_tensor(cell) else None
    if type(array) is np.ndarray and array.ndim and array.dtype.kind in "biuf":
        return bytes(little_endian(array).tobytes())
    raise ConfigError(
        f"a value of type {type(cell).__name__} in the column {name!r}, but value= needs bytes, strings or "
        f'arrays of numbers: convert vectors with np.asarray(vectors, "float32")'
    )


def _numpy_cells(name: str, array: pa.Array) -> list[Any]:
    """Return the cells of an Arrow array, with its lists as NumPy arrays of the same type."""
    if not is_list(array.type):
        return cells_of(array)
    if array.flatten().null_count:  # NumPy would make it NaN, and turn integers into floats.
        raise InvalidRecord(f"column {name!r}: cannot write an array with a null as a raw value")
    return [cell.values.to_numpy(zero_copy_only=False) if cell.is_valid else None for cell in array]


def _is_as_before_numpy(kind: pa.DataType) -> bool:
    """Return whether a column of this type certainly needs no restoring."""
    return bool(pa.types.is_string(kind) or pa.types.is_integer(kind) or pa.types.is_boolean(kind))


def _as_integers(texts: list[msgspec.Raw], array: pa.Array) -> list[msgspec.Raw]:
    """Return ``array`` as JSON integers if it holds only whole doubles, and otherwise its ``texts``."""
    kind = pa.int64() if array.type == pa.float64() else None
    if array.type == pa.list_(pa.float64()):
        kind = pa.list_(pa.int64())
    if kind is not None:
        with suppress(pa.ArrowInvalid):  # The cast fails for a fraction.
            return raw_texts(array.cast(kind), field_of(pa.field("", kind)))
    return texts


def _with_time_unit_for_arrow(column: Any) -> Any:
    """Convert NumPy datetimes to a unit of seconds or finer, as Arrow's timestamps require."""
    # NumPy's kind "M" is datetime64.
    if isinstance(column, np.ndarray) and column.dtype.kind == "M":
        return column.astype(np.promote_types(column.dtype, "M8[s]"))
    return column


def _with_nan_as_none(cells: list[Any]) -> list[Any]:
    """Replace NaN by None, because NaN stands for null in the cells of a DataFrame."""
    return [None if isinstance(cell, float) and isnan(cell) else cell for cell in cells]


def _in_one_key_order(objects: list[dict[Any, Any]]) -> list[dict[Any, Any]]:
    """If all dicts have the same keys, put them in one order, as Arrow does for a struct."""
    if all(encoded.keys() == objects[0].keys() for encoded in objects):
        return [{name: encoded[name] for name in objects[0]} for encoded in objects]
    return objects


def _raw(value: Any) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(value, enc_hook=json_values.to_plain))


def _times_in_coarsest_unit(cells: list[datetime]) -> pa.Array | None:
    """Return times in the coarsest unit that holds them, or None if Arrow would change one of them."""
    if len(set(map(_kind_of, cells))) > 1 or any(getattr(cell, "nanosecond", 0) for cell in cells):
        return None
    times = pa.array(cells)
    for unit in ("ms", "s"):
        with suppress(pa.ArrowInvalid):
            times = times.cast(pa.timestamp(unit, times.type.tz))
    return times


def _kind_of(cell: Any) -> tuple[object, ...]:
    """Return a key that is equal only for cells that one Arrow array holds without changing any of them."""
    if isinstance(cell, np.ndarray | np.generic):
        return type(cell), cell.dtype, cell.ndim
    if isinstance(cell, datetime | time):
        return type(cell), cell.tzinfo is None
    return type(cell), _item_type(cell)


def _item_type(cell: Any) -> type | None:
    """Return the type of a list's items if they all have the same, as in a vector, and otherwise None."""
    kinds = set(map(type, cell)) if type(cell) is list else set()
    return kinds.pop() if len(kinds) == 1 else None


def _is_arrow_array_or_number(cell: Any) -> bool:
    """Return whether Arrow supports this NumPy scalar or vector."""
    is_vector = type(cell) is np.ndarray and cell.ndim == 1
    if not (is_vector or isinstance(cell, np.generic)):
        return False
    if cell.dtype.kind in "mM":  # a duration or a timestamp
        unit, _ = np.datetime_data(cell.dtype.str)
        return unit in _UNITS
    return cell.dtype.kind in "biuf"  # a boolean, a signed or unsigned integer, or a float


def as_numpy(tensor: Any) -> Any:
    """Convert a tensor to NumPy, so that its 32-bit floats are written with their own few digits."""
    if isinstance(tensor, np.ndarray):
        return tensor
    try:
        # A tensor of PyTorch may be on a GPU, or have a gradient.
        return np.asarray(tensor.detach().cpu() if hasattr(tensor, "cpu") else tensor)
    except TypeError, RuntimeError, AttributeError:  # NumPy lacks the tensor's type, or cannot reach it.
        return json_values.to_plain(tensor)


def _simpler(cell: Any) -> Any:
    """Convert a cell of another type towards the types that :meth:`CellEncoder._encode_cells_of_one_kind`
    encodes.
    """
    if isinstance(cell, pa.Scalar):
        return cell.as_py()
    if isinstance(cell, pa.Array):
        return cell.to_pylist()
    if isinstance(cell, np.ndarray | np.generic | datetime | timedelta):
        return json_values.to_plain(cell)
    if json_values.is_tensor(cell) or hasattr(cell, "__array__"):
        return as_numpy(cell)
    return msgspec.to_builtins(cell, enc_hook=json_values.to_plain, builtin_types=(bytes, bytearray))


# Encodes arrays of numbers, such as a model's vectors, as JSON or as raw bytes.


def is_matrix_of_numbers(column: Any) -> bool:
    """Return whether a column is a NumPy array with a vector of ordinary numbers in each row."""
    return type(column) is np.ndarray and column.ndim == 2 and column.dtype.char in "bBhHiIlLqQfd"


def json_rows(matrix: Any) -> list[msgspec.Raw] | None:
    """Return each row as JSON, several times faster than Arrow does, or None if Arrow must encode them."""
    if not np.isfinite(matrix).all():  # orjson would write NaN and infinity as null.
        return None
    # Unlike msgspec, orjson reads the array itself, and prints a float32 with no more digits than it has.
    rows = np.require(matrix, matrix.dtype.newbyteorder("="), ["C_CONTIGUOUS", "ALIGNED"])
    return [msgspec.Raw(orjson.dumps(row, option=orjson.OPT_SERIALIZE_NUMPY)) for row in rows]


def little_endian(array: Any) -> Any:
    """Return the array in the byte order of raw values."""
    return array.astype(array.dtype.newbyteorder("<"), copy=False)
