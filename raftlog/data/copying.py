"""Copies the columns that a function has returned, because it may fill the same arrays in its next call."""

from __future__ import annotations

import pickle
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final

from raftlog.data.cells import as_numpy
from raftlog.record.arrow import np, pa
from raftlog.util import json_values

_IMMUTABLE: Final = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, date, datetime, time, timedelta}
    | {np.dtype(code).type for code in "?bBhHiIlLqQefdSUmM"}
)


def deep_copy(value: Any) -> Any:
    """Return a batch, a column or a cell that is encoded like this one, but shares no memory with it.

    Raises:
        Exception: The value contains an object that cannot be copied safely.
    """
    kind = type(value)
    if kind in _IMMUTABLE:
        return value
    if kind is dict:
        return {name: deep_copy(part) for name, part in value.items()}
    if kind is list or kind is tuple:
        return value[:] if _IMMUTABLE.issuperset(map(type, value)) else kind(map(deep_copy, value))
    if kind is np.ndarray:
        return _copy_of_array(value)

    # Arrow's arrays are immutable, but may be views of a NumPy array. So may the columns of a DataFrame.
    is_arrow = isinstance(value, pa.Table | pa.RecordBatch | pa.Array | pa.ChunkedArray)
    if is_arrow or kind.__module__.partition(".")[0] == "pandas":
        return pickle.loads(pickle.dumps(value))
    if json_values.is_tensor(value) and not isinstance(value, np.ndarray | np.generic):
        return deep_copy(as_numpy(value))
    raise TypeError(f"cannot copy a value of type {kind.__name__}")


def _copy_of_array(array: Any) -> Any:
    if array.dtype.kind in "biuf":
        # Unlike copy(), this keeps the interpreter's lock, which another thread could take for a while.
        return np.frombuffer(array.tobytes(), array.dtype).reshape(array.shape)
    if not array.dtype.hasobject:
        return array.copy()
    if array.dtype != object:
        raise TypeError(f"cannot copy an array of type {array.dtype}")
    return np.fromiter(deep_copy(array.ravel().tolist()), object, array.size).reshape(array.shape)
