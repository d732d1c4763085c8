"""Tasks and results as they are in the log.

A task is a record with its name in the header ``task``, and with ``{"args": […], "kwargs": {…}}`` as JSON. A
result is JSON, too. As in Celery, JSON has NaN here, and what it lacks (dates, dataclasses, bytes) becomes
text or plain values, and arrays become lists.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.client.extension import TaskId
from raftlog.errors import DeserializationError, RaftlogError, SerializationError
from raftlog.record.task_records import ID_HEADER
from raftlog.record.types import Record

TASK_HEADER: Final = "task"
_DEAD: Final = "dead."


class UnknownHandler(RaftlogError):
    """No replica has a handler of this name."""


class UnreadableTask(RaftlogError):
    """The record is no task of Ray Serve."""


class Call(NamedTuple):
    """What a handler is called with."""

    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


def _plain(value: Any) -> Any:
    """What stands in JSON for a value that it lacks."""
    for name in ("tolist", "model_dump"):  # arrays and tensors; models of pydantic
        convert = getattr(value, name, None)
        if convert is not None:
            return convert()
    return msgspec.to_builtins(value)


def encode(value: Any, what: str) -> bytes:
    """Return the JSON of a value.

    Raises:
        SerializationError: it has none. ``what`` names it.
    """
    try:
        return json.dumps(value, default=_plain, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise SerializationError(f"{what} cannot be written as JSON: {error}") from error


def decode(value: bytes) -> Any:
    """Read a result.

    Raises:
        DeserializationError: it is no JSON. A worker that is no replica may have written it.
    """
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        raise DeserializationError(f"the result is no JSON: {error}") from error


def encode_call(name: str, args: Any, kwargs: Any) -> bytes:
    """Return the value of a new task.

    Raises:
        TypeError: these are no arguments.
        SerializationError: they cannot be written as JSON.
    """
    if not isinstance(name, str) or not name:
        raise TypeError(f"the name of a task is a text, not {name!r}")
    if args is not None and not isinstance(args, list | tuple):
        raise TypeError(f"args of task {name!r} is a list or tuple, not {type(args).__name__}")
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise TypeError(f"kwargs of task {name!r} is a dict, not {type(kwargs).__name__}")
    return encode({"args": args or (), "kwargs": kwargs or {}}, f"an argument of task {name!r}")


def decode_call(task: Record) -> Call:
    """Read a task. A dead letter is one, too: its handler is called with what Celery's adapter passes on, the
    texts of the task's id, error, args and kwargs, and the error once more.

    Raises:
        UnreadableTask: it is none.
    """
    headers = dict(task.headers)
    name = (headers.get(TASK_HEADER) or b"").decode(errors="replace")
    if not name:
        raise UnreadableTask(f"the record has no header {TASK_HEADER!r} with the name of a task")
    try:
        value = json.loads(task.value or b"")
        call = Call(name, value["args"], value["kwargs"])
        is_call = isinstance(call.args, list) and isinstance(call.kwargs, dict)
        place = [int(headers.get(f"{_DEAD}{each}") or 0) for each in ("partition", "offset")]
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        raise UnreadableTask(f"the record has no arguments of task {name!r}: {error!r}") from error
    if not is_call:
        raise UnreadableTask(f"args and kwargs of task {name!r} are no list and dict")
    why = headers.get(f"{_DEAD}error")
    if why is None:
        return call
    own_id = (headers.get(ID_HEADER) or b"").decode(errors="replace")
    task_id = own_id or str(TaskId(place[0], place[1], task.timestamp_ms))
    text = why.decode(errors="replace")
    return Call(name, [task_id, text.partition(": ")[2] or text, str(call.args), str(call.kwargs), text], {})
