"""Imports numpy and pyarrow for the other modules, and says what to install if they are missing."""

from typing import TypeAlias

from raftlog.errors import ConfigError

try:
    import numpy as np
    import numpy.typing as npt
    import pyarrow as pa
except ImportError as error:
    raise ConfigError(
        f"Arrow columns need pyarrow and numpy ({error}): pip install 'raftlog[data]'"
    ) from error

__all__ = ["Booleans", "Bytes", "Column", "Integers", "Unsigned", "np", "npt", "pa"]

Integers: TypeAlias = npt.NDArray[np.int64]
Unsigned: TypeAlias = npt.NDArray[np.uint64]
Bytes: TypeAlias = npt.NDArray[np.uint8]
Booleans: TypeAlias = npt.NDArray[np.bool_]
Column: TypeAlias = pa.Array | pa.ChunkedArray | npt.NDArray[np.generic]
"""A column that holds the keys or the values of many records."""
