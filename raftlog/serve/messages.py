"""The record format of Ray Serve tasks and their results.

A task is a record with the task's name in the ``task`` header, and the JSON value
``{"args": […], "kwargs": {…}}``. A result is JSON too. As in Celery, NaN is allowed, types that JSON lacks
(dates, dataclasses, bytes) become strings or plain values, and arrays become lists.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.api.extension import TaskId
from raftlog.errors import DeserializationError, RaftlogError, SerializationError
from raftlog.record.task_records import ID_HEADER
from raftlog.record.types import Record
from raftlog.util.json_values import is_tensor, to_plain

TASK_HEADER: Final = "task"
_DEAD_HEADER_PREFIX: Final = "dead."


class UnknownHandler(RaftlogError):
    """No handler is registered for the task's name."""


class UnreadableTask(RaftlogError):
    """The record is not a valid Ray Serve task."""


class Call(NamedTuple):
    """The name of a task's handler, and the arguments to call it with."""

    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


def _to_json_compatible(value: Any) -> Any:
    """Convert a value that JSON does not support to one that it does."""
    if is_tensor(value):
        return to_plain(value)
    for name in ("tolist", "model_dump"):  # for a Series of pandas, and for pydantic models
        convert = getattr(value, name, None)
        if convert is not None:
            return convert()
    return msgspec.to_builtins(value, enc_hook=to_plain)


def encode(value: Any, what: str) -> bytes:
    """Serialise a value as JSON. ``what`` describes the value in the error message.

    Raises:
        SerializationError: the value cannot be serialised.
    """
    try:
        return json.dumps(value, default=_to_json_compatible, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise SerializationError(f"{what} cannot be written as JSON: {error}") from error


def decode(value: bytes) -> Any:
    """Deserialise a task's result.

    Raises:
        DeserializationError: the result is not valid JSON, perhaps because a worker outside Serve wrote it.
    """
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        raise DeserializationError(
            f"cannot read the task's result, because it is not valid JSON: {error}"
        ) from error


def encode_call(name: str, args: Any, kwargs: Any) -> bytes:
    """Validate a task's name and arguments, and return its record value.

    Raises:
        TypeError: the name, ``args`` or ``kwargs`` has the wrong type.
        SerializationError: an argument cannot be serialised as JSON.
    """
    if not isinstance(name, str) or not name:
        raise TypeError(f"the name of a task must be a non-empty string, got {name!r}")
    if args is not None and not isinstance(args, list | tuple):
        raise TypeError(f"args of task {name!r} must be a list or tuple, got {type(args).__name__}")
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise TypeError(f"kwargs of task {name!r} must be a dict, got {type(kwargs).__name__}")
    return encode({"args": args or (), "kwargs": kwargs or {}}, f"an argument of task {name!r}")


def decode_call(task: Record) -> Call:
    """Parse a task record into a handler call.

    A dead letter can be processed as a task too. Its handler gets the same string arguments as with Celery's
    adapter: the task's id, the error message, args, kwargs, and the full error.

    Raises:
        UnreadableTask: the record is not a valid task.
    """
    headers = dict(task.headers)
    name = (headers.get(TASK_HEADER) or b"").decode(errors="replace")
    if not name:
        raise UnreadableTask(
            f"the record is not a Ray Serve task: it has no {TASK_HEADER!r} header with the task's name"
        )
    try:
        value = json.loads(task.value or b"")
        call = Call(name, value["args"], value["kwargs"])
        is_call = isinstance(call.args, list) and isinstance(call.kwargs, dict)
        place = [int(headers.get(f"{_DEAD_HEADER_PREFIX}{each}") or 0) for each in ("partition", "offset")]
    except (ValueError, TypeError, LookupError, RecursionError) as error:
        raise UnreadableTask(
            f"cannot read the arguments of task {name!r} from its record: {error!r}"
        ) from error
    if not is_call:
        raise UnreadableTask(
            f"the record of task {name!r} is invalid: args must be a list, and kwargs must be a dict"
        )
    why = headers.get(f"{_DEAD_HEADER_PREFIX}error")
    if why is None:
        return call
    own_id = (headers.get(ID_HEADER) or b"").decode(errors="replace")
    task_id = own_id or str(TaskId(place[0], place[1], task.timestamp_ms))
    text = why.decode(errors="replace")
    return Call(name, [task_id, text.partition(": ")[2] or text, str(call.args), str(call.kwargs), text], {})
