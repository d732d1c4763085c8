"""Validates the arguments of ``put``, and converts tasks and results to and from bytes."""

import math
import secrets
from collections.abc import Iterable
from datetime import datetime
from functools import partial, reduce
from operator import getitem
from typing import Any, Final, TypeAlias

from pydantic import ValidationError

from raftlog.client.producer.headers import above_all_limits, check_headers, read_headers
from raftlog.client.work.runner import Raised, call_guarded
from raftlog.errors import ConfigError, DeserializationError, InvalidRecord, SerializationError
from raftlog.model.task_records import (
    DUE_HEADER,
    ID_HEADER,
    ONLY_FOR_HEADER,
    PRIORITY_HEADER,
    PRIORITY_MAX,
    TOKEN_HEADER,
)
from raftlog.queues.context import QueueContext
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.encoding import check_is_list, encode_key, encode_result, encode_value, has_fields
from raftlog.record.rows import as_bytes
from raftlog.record.types import GivenHeaders
from raftlog.serde import json
from raftlog.util import json_values
from raftlog.util.units import Span, seconds_of

Header: TypeAlias = tuple[str, bytes | None]
_ARGUMENT_HEADERS: Final = frozenset({DUE_HEADER, PRIORITY_HEADER, ID_HEADER, TOKEN_HEADER, ONLY_FOR_HEADER})
"""The headers that carry the arguments of ``put``, or limit a retry to its group. If they are among the given
headers, the caller has forwarded those of another task.
"""
_DELAY_LIMIT_S: Final = 10 * 365 * 86_400
_RESULT_HINT: Final = (
    "for results of another type, always open the queue with result_serde=raftlog.serde.json"
)


class TaskEncoder:
    """Builds the records of one queue's tasks. All methods are thread-safe."""

    def __init__(self, context: QueueContext) -> None:
        self._context = context
        self._serde = context.config.serde
        self._result_serde = (
            self._serde if context.config.result_serde is None else context.config.result_serde
        )

    def record(
        self,
        value: Any,
        key: Any = None,
        delay: Span | datetime = 0.0,
        headers: GivenHeaders = (),
        priority: int = 0,
    ) -> tuple[str, bytes | None, Any, Iterable[Header]]:
        """Build the record for a task, as (topic, value, key, headers).

        Raises:
            ConfigError, InvalidRecord, SerializationError: an argument is invalid or cannot be serialised.
        """
        pairs: list[Header] = []
        if headers:
            # An iterator may be endless, so read it only up to the size limit.
            if not hasattr(headers, "__len__"):
                headers = read_headers(headers, BATCH_BYTES_LIMIT, above_all_limits)
            # The caller may have passed on the headers of another task. Drop those that hold that task's
            # delay, priority or id.
            pairs = [(name, data) for name, data in check_headers(headers) if name not in _ARGUMENT_HEADERS]

        if due_ms := self._due_ms(delay):
            pairs.append((DUE_HEADER, b"%d" % due_ms))
        if priority:
            _check_priority(priority)
            pairs.append((PRIORITY_HEADER, b"%d" % priority))
        # A private id includes a random token, so that it cannot be guessed.
        if self._context.config.private_ids:
            # The runtime's generator is not used here, because its outputs reveal the ones that follow.
            pairs.append((TOKEN_HEADER, f"t{secrets.token_hex(16)}".encode()))

        return (
            self._context.topic,
            self._serialize(value, "a task", self._serde),
            _encode_key(key),
            pairs or (),
        )

    def _due_ms(self, delay: Span | datetime) -> int:
        """Return the wall-clock time at which a task may start, or 0 if it may start now."""
        # This is a fast path for the default, 0.0.
        if type(delay) is float and not delay:
            return 0
        if isinstance(delay, datetime) and delay.utcoffset() is None:
            raise ConfigError(
                f"a delay that is a datetime must have a time zone, got {delay!r}",
                hint="pass delay.astimezone() if it is local time, or delay.replace(tzinfo=UTC) if it is UTC",
            )

        now_ms = self._context.now_ms()
        if isinstance(delay, datetime):
            seconds = delay.timestamp() - now_ms / 1000
        else:
            seconds = seconds_of(delay, "delay")
        if isinstance(seconds, int | float) and -math.inf < seconds <= 0:
            return 0
        return now_ms + round(check_delay(seconds) * 1000)

    def records(
        self, values: Iterable[Any], keys: Iterable[Any] | None, delay: Span | datetime, priority: int
    ) -> list[tuple[str, bytes | None, Any, Iterable[Header]]]:
        """Build the records for many tasks. See :meth:`record`."""
        check_is_list(values, "values", "task")
        check_is_list(keys, "keys", "task")
        # Encode each value before reading the next, because a generator may change one dict and yield it
        # again.
        records = [self.record(value, None, delay, (), priority) for value in values]
        if keys is None:
            return records

        encoded_keys = list(map(_encode_key, keys))
        if len(encoded_keys) != len(records):
            raise InvalidRecord(
                f"expected one key per task, got {len(records)} tasks and {len(encoded_keys)} keys"
            )
        return [
            (topic, value, key, pairs)
            for (topic, value, _, pairs), key in zip(records, encoded_keys, strict=True)
        ]

    def encode(self, values: Iterable[Any]) -> list[bytes | None]:
        """Serialise the values of many tasks.

        Raises:
            InvalidRecord, SerializationError: one of the values cannot be serialised.
        """
        check_is_list(values, "values", "task")
        return [self._serialize(value, "a task", self._serde) for value in values]

    def serialize_result(self, result: Any) -> bytes | None:
        """Serialise a task's result, and raise InvalidRecord or SerializationError if that is impossible."""
        serde = self._result_serde
        if serde is None:
            return result if result is None or type(result) is bytes else encode_result(result)
        if self._context.config.result_serde is not None or serde == json:
            return self._serialize(result, "the result", serde)

        # The queue has no ``result_serde``, so the result is written with the serde of the tasks. A result
        # often has another type, so check that the serde does not silently drop any of its fields.
        try:
            data = as_bytes(serde.serialize(result), "serialised the result")
            dropped = _dropped_fields(result, data, serde) if isinstance(result, dict) else []
        except Exception as error:  # user code may raise anything
            raise SerializationError(
                f"cannot serialise the result of queue {self._context.topic!r}: {error!r}", hint=_RESULT_HINT
            ) from error
        if dropped:
            raise SerializationError(
                f"the serde of queue {self._context.topic!r} would drop these fields of the result: "
                + ", ".join(dropped),
                hint=_RESULT_HINT,
            )
        return data

    def _serialize(self, given: Any, what: str, serde: Any) -> bytes | None:
        """Serialise a task's value or its result.

        Raises:
            InvalidRecord, SerializationError: the value cannot be serialised.
        """
        if serde is None:
            return given if given is None or type(given) is bytes else encode_value(given, what)
        try:
            return as_bytes(serde.serialize(given), f"serialised {what}")
        except Exception as error:  # user code may raise anything
            raise SerializationError(
                f"cannot serialise {what} of queue {self._context.topic!r}: {error!r}"
            ) from error

    def deserialize_result(self, value: bytes | None) -> Any:
        """Deserialise a result."""
        serde = self._result_serde
        if serde is None or value is None:
            return value
        try:
            return serde.deserialize(value)
        except Exception as error:  # user code may raise anything
            raise DeserializationError(
                f"cannot deserialise the result of a task in queue {self._context.topic!r}: {error!r}",
                hint="open the queue with the serde that wrote the result",
            ) from error


def _dropped_fields(result: dict[Any, Any], data: bytes | None, serde: Any) -> list[str]:
    """Return the fields of a result that are lost because the serde reads it as a model that lacks them."""
    outcome = call_guarded(serde.deserialize, data)
    if not has_fields(outcome):  # This includes a failure, which queue.result reports.
        return []
    kept = json.deserialize(json_values.encode(outcome))
    if not json_values.is_model(outcome):
        return [str(name) for name in result if name not in kept and not hasattr(outcome, str(name))]
    return _fields_dropped_by_model(result, type(outcome), kept)


def _fields_dropped_by_model(result: dict[Any, Any], model: Any, kept: Any) -> list[str]:
    """Return the paths in a result that a pydantic model has no field for, and that are not in ``kept``."""
    try:  # Only pydantic knows which aliases its fields have.
        model.model_validate(result, by_name=True, extra="forbid")
    except ValidationError as error:
        extra = [problem["loc"] for problem in error.errors() if problem["type"] == "extra_forbidden"]
        # A model with extra="allow" has kept such fields.
        return [".".join(map(str, path)) for path in extra if not _has_path(kept, path)]
    return []


def _has_path(value: Any, path: tuple[int | str, ...]) -> bool:
    """Return whether nested dicts and lists have an element at this sequence of keys and indexes."""
    return type(call_guarded(partial(reduce, getitem, path), value)) is not Raised


def _encode_key(key: Any) -> bytes | None:
    return key if key is None or type(key) is bytes else encode_key(key, "a task's key")


def _check_priority(priority: Any) -> None:
    if not isinstance(priority, int) or abs(priority) > PRIORITY_MAX:
        raise ConfigError(
            f"priority must be an integer from -{PRIORITY_MAX} to {PRIORITY_MAX}, got {priority!r}"
        )


def check_delay(delay: Span) -> float:
    """Return a delay in seconds, or raise ConfigError if it is out of range."""
    seconds = seconds_of(delay, "delay")
    if not isinstance(seconds, int | float) or not 0 <= seconds <= _DELAY_LIMIT_S:
        raise ConfigError(f"delay must be from 0 to {_DELAY_LIMIT_S} seconds (ten years), got {delay!r}")
    return seconds
