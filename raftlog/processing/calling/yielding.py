"""Collects what a generator yields before any of it is converted."""

import inspect
from collections.abc import Callable
from copy import copy
from dataclasses import replace
from typing import Any

from raftlog.client.work.work import Output
from raftlog.record.encoding import has_fields, is_data_frame


async def collect_yielded(function: Callable[[Any], Any], argument: Any) -> Any:
    """Call an async generator function, and return what a plain generator would have returned."""
    returned = function(argument)
    return iter([snapshot(value) async for value in returned]) if inspect.isasyncgen(returned) else returned


def snapshot(value: Any) -> Any:
    """Copy the containers in a yielded value, because the generator may fill them again for its next one."""
    if type(value) is dict:
        return {name: snapshot(element) for name, element in value.items()}
    if type(value) is list:
        return list(map(snapshot, value))
    if type(value) is Output:
        return replace(value, value=snapshot(value.value), key=snapshot(value.key))
    is_buffer = type(value) is bytearray or type(value).__name__ == "ndarray" or is_data_frame(value)
    return copy(value) if is_buffer or has_fields(value) else value
