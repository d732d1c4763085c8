"""The record format of Ray Serve tasks and their results.

A task is a record with the task's name in the ``task`` header, and the JSON value
``{"args": […], "kwargs": {…}}``. A result is JSON too. NaN is allowed, arrays become lists, and dataclasses
and pydantic models become dicts.

The value also has ``"version": 2``, which says that the task and its result keep the types in
``_KEPT_TYPES``. Such a value is written as a *marker*, ``{"__type__": "uuid", "__value__": "…"}``. A task
without that entry, from release 1.x or from a program outside Serve, is plain JSON, and so is its result.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from raftlog.api.extension import TaskId
from raftlog.errors import DeserializationError, RaftlogError, SerializationError
from raftlog.model.task_records import ID_HEADER, token_of
from raftlog.record.types import Record
from raftlog.util.json_values import is_tensor, to_plain

TASK_HEADER: Final = "task"
_DEAD_HEADER_PREFIX: Final = "dead."
_KEPT_TYPES: Final[dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]]] = {
    "base64": (bytes, lambda value: b64encode(value).decode(), b64decode),
    "bytearray": (
        bytearray,
        lambda value: b64encode(value).decode(),
        lambda text: bytearray(b64decode(text)),
    ),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),  # a datetime is also a date
    "date": (date, date.isoformat, date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "timedelta": (
        timedelta,
        lambda value: str(value // timedelta(microseconds=1)),
        lambda text: timedelta(microseconds=int(text)),
    ),
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
}
"""For the name in each marker: the type, and the functions that convert a value to and from a string."""
_KEPT_CLASSES: Final = tuple(kind for kind, _, _ in _KEPT_TYPES.values())
_DECODE_ERRORS: Final = ValueError, TypeError, LookupError, ArithmeticError, AttributeError, RecursionError


class UnknownHandler(RaftlogError):
    """No handler is registered for the task's name."""


class UnreadableTask(RaftlogError):
    """The record is not a valid Ray Serve task."""


class Call(NamedTuple):
    """The name of a task's handler, and the arguments to call it with."""

    name: str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    keeps_types: bool = False


def _to_json_compatible(value: Any, **options: Any) -> Any:
    """Convert a value that JSON does not support to one that it does. ``options`` are those of msgspec."""
    if is_tensor(value):
        return to_plain(value)
    for name in ("tolist", "model_dump"):  # for a Series of pandas, and for pydantic models
        convert = getattr(value, name, None)
        if convert is not None:
            return convert()
    return msgspec.to_builtins(value, enc_hook=to_plain, **options)


def encode(value: Any, what: str, *, keeps_types: bool) -> bytes:
    """Serialise a value as JSON. ``what`` describes the value in messages.

    Raises:
        SerializationError: the value cannot be serialised.
    """
    # With ``keeps_types``, a value that JSON lacks, such as a UUID, is written as a marker: a dict with its
    # type's name and its text. Without it, the value becomes a plain string.
    marker_count = 0

    def with_marker(part: Any) -> Any:
        nonlocal marker_count
        for name, (kind, write, _) in _KEPT_TYPES.items():
            if isinstance(part, kind):
                marker_count += 1
                return {"__type__": name, "__value__": write(part)}
        return _to_json_compatible(part, builtin_types=_KEPT_CLASSES, str_keys=True)

    try:
        text = json.dumps(
            value, default=with_marker if keeps_types else _to_json_compatible, separators=(",", ":")
        )
    except (TypeError, ValueError, RecursionError) as error:
        raise SerializationError(f"{what} cannot be written as JSON: {error}") from error
    # A dict of the user's that looks like a marker would arrive as a value of another type. Within a string,
    # the quotation marks would be escaped, so this counts only keys.
    if keeps_types and text.count(',"__value__":') + text.count('{"__value__":') > marker_count:
        raise SerializationError(f"{what} cannot be written as JSON: the key '__value__' is reserved")
    return text.encode()


def _from_marker(decoded: dict[str, Any]) -> Any:
    if decoded.keys() != {"__type__", "__value__"}:
        return decoded
    _, _, read = _KEPT_TYPES[decoded["__type__"]]
    return read(decoded["__value__"])


def decode(value: bytes) -> Any:
    """Deserialise a task's result.

    Raises:
        DeserializationError: the result is not valid JSON, perhaps because a worker outside Serve wrote it.
    """
    try:
        return json.loads(value, object_hook=_from_marker)
    except _DECODE_ERRORS as error:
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

    call = {"args": args or (), "kwargs": kwargs or {}, "version": 2}
    return encode(call, f"an argument of task {name!r}", keeps_types=True)


def decode_call(task: Record, issue_id: Callable[[str, TaskId], str]) -> Call:
    """Parse a task record into a handler call.

    A dead letter can be processed as a task too. Its handler gets the same string arguments as with Celery's
    adapter: the task's id, the error message, args, kwargs, and the full error.

    Args:
        task: the record.
        issue_id: returns the id of a task in a topic, with its checksum.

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
        keeps_types = value.get("version") == 2
        # The version is known only after parsing. Parse again, to turn type markers back into values.
        if keeps_types:
            value = json.loads(task.value or b"", object_hook=_from_marker)
        call = Call(name, value["args"], value["kwargs"], keeps_types)
        has_valid_arguments = isinstance(call.args, list) and isinstance(call.kwargs, dict)
        dead_partition = int(headers.get(f"{_DEAD_HEADER_PREFIX}partition") or 0)
        dead_offset = int(headers.get(f"{_DEAD_HEADER_PREFIX}offset") or 0)
    except _DECODE_ERRORS as error:
        raise UnreadableTask(
            f"cannot read the arguments of task {name!r} from its record: {error!r}"
        ) from error
    if not has_valid_arguments:
        raise UnreadableTask(
            f"the record of task {name!r} is invalid: args must be a list, and kwargs must be a dict"
        )

    dead_error = headers.get(f"{_DEAD_HEADER_PREFIX}error")
    if dead_error is None:
        return call

    # The record is a dead letter. Use the id that the caller gave the task, or else rebuild the id that
    # ``put`` returned for it.
    own_id = (headers.get(ID_HEADER) or b"").decode(errors="replace")
    topic = (headers.get(f"{_DEAD_HEADER_PREFIX}topic") or b"").decode(errors="replace")
    original = TaskId(dead_partition, dead_offset, task.timestamp_ms, token_of(task.headers))
    task_id = own_id or issue_id(topic, original)
    return _dead_letter_call(call, task_id, dead_error.decode(errors="replace"))


def _dead_letter_call(failed: Call, task_id: str, full_error: str) -> Call:
    """Return the call that describes a failed task to the handler of its dead letter, as Celery does."""
    _error_type, _, message = full_error.partition(": ")
    args = [task_id, message or full_error, str(failed.args), str(failed.kwargs), full_error]
    return failed._replace(args=args, kwargs={})
