"""Copies mutable objects, so that one call of the user's code cannot change the data of another call.

User code may change what it receives, and may reuse what it has returned. raftlog therefore copies such an
object before the next call, or else checks cheaply that no copy was needed.
"""

from collections.abc import Callable
from copy import deepcopy
from typing import Any, Final

import msgspec

IMMUTABLE: Final = frozenset({type(None), bool, int, float, str, bytes})
_encode: Final = msgspec.msgpack.Encoder().encode


def fixed_bytes(given: Any) -> Any:
    """Copy a bytearray or a memoryview to bytes, and return anything else as it is."""
    return bytes(given) if isinstance(given, (bytearray, memoryview)) else given


def copy_of(value: Any) -> Any:
    """Return a deep copy, quickly if the value is immutable or a flat dict or list."""
    kind = type(value)
    if kind in IMMUTABLE:
        return value
    if kind in (dict, list):
        elements = value.values() if kind is dict else value
        if IMMUTABLE.issuperset(map(type, elements)):
            return value.copy()
    return deepcopy(value)


def fingerprint(value: Any) -> object:
    """Return a fingerprint of a value. Comparing it with a later fingerprint shows whether the value has
    changed.

    This is several times cheaper than a copy. For a value of an unknown type, no two fingerprints are equal.
    """
    try:
        return _encode(value)
    except TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError:
        return object()


class FreshValues:
    """Wraps a deserializer, and detects whether it returns the same mutable object on every call.

    Such a deserializer would give all records of a batch, or both sides of a join, the same value, so its
    values must be copied.

    Args:
        replace: called after the detection with the deserializer to use from then on. That is either the
            original one, or a wrapper that copies each value.
    """

    def __init__(
        self, deserializer: Callable[[bytes], Any], replace: Callable[[Callable[[bytes], Any]], None]
    ) -> None:
        self._deserializer = deserializer
        self._replace = replace

    def __call__(self, raw: bytes) -> Any:
        """Deserialize a value."""
        deserializer = self._deserializer
        if (value := deserializer(raw)) is None:
            return None
        # Deserialize the same bytes again, to see whether the deserializer reuses its object.
        if type(value) in IMMUTABLE or deserializer(raw) is not value:
            self._replace(deserializer)
            return value
        self._replace(lambda data: copy_of(deserializer(data)))
        return copy_of(value)
