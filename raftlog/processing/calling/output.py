"""Converts between records and what the function of ``log.process`` takes and returns."""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec

from raftlog import serde
from raftlog.client.producer.headers import above_all_limits, check_headers, read_headers
from raftlog.client.work.dead_letters import TIMER_HEADER
from raftlog.client.work.retry_later import RetryLater
from raftlog.client.work.runner import Raised, call_guarded
from raftlog.client.work.work import Output, Work
from raftlog.errors import DeserializationError, InvalidRecord, RecordTooLarge, SerializationError
from raftlog.model.mirror_notes import MIRROR_HEADER
from raftlog.model.task_records import DUE_HEADER, ID_HEADER, ONLY_FOR_HEADER, TOKEN_HEADER
from raftlog.processing.calling.output_check import FailedResult, InvalidReturnValue, OutputCheck, encoded
from raftlog.processing.calling.regroup_functions import CopyRecord
from raftlog.processing.item import stored_record
from raftlog.processing.private_copies import FreshValues, fixed_bytes
from raftlog.processing.stored_state.layout import WATERMARK_HEADER
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.encoding import encode_key, encode_result, encode_value, has_fields, is_data_frame
from raftlog.record.types import Record
from raftlog.util import json_values

CallResult: TypeAlias = bytes | list[Output] | Raised
"""The bytes or outputs that the function returned for one record, or the reason why the record failed."""

_NOT_INHERITED: Final = frozenset(
    {DUE_HEADER, ID_HEADER, TOKEN_HEADER, ONLY_FOR_HEADER, MIRROR_HEADER, TIMER_HEADER, WATERMARK_HEADER}
)
"""These headers are instructions about the input record itself, and would be obeyed again on an output."""
_BYTES: Final = (bytes, bytearray, memoryview)
_SCALARS: Final = (str, int, float)
_IMMUTABLE_TYPES: Final = frozenset({bytes, type(None)})
_NO_HEADERS: Final = ()


def _copy_of(output: Output, value: Any) -> Output:
    """Return an output with this value that shares no mutable object with the user's code."""
    headers: Any = output.headers
    if headers is not _NO_HEADERS:
        try:
            # The user's iterator of headers may be endless, so read it with a size limit.
            if hasattr(headers, "__next__"):
                headers = read_headers(headers, BATCH_BYTES_LIMIT, above_all_limits)
            headers = tuple(check_headers(headers or ()))
        except (InvalidRecord, RecordTooLarge) as error:
            raise FailedResult(error) from None

    key = output.key
    if type(value) is not bytes or type(key) not in _IMMUTABLE_TYPES:
        value = fixed_bytes(value)
        key = encoded(key, encode_key)
    # This runs for every output, and positional arguments are faster than keywords.
    return Output(value, key, output.topic, headers, output.partition, output.timestamp_ms)


def _is_one_value(returned: object) -> bool:
    """Return whether a returned object is one value. A class with its own ``__iter__`` stands for the outputs
    that it yields, but the one that all pydantic models inherit does not count.
    """
    iterate = getattr(type(returned), "__iter__", None)
    is_container = iterate is not None and getattr(iterate, "__module__", None) != "pydantic.main"
    return isinstance(returned, (str, dict)) or (has_fields(returned) and not is_container)


def _may_be_key_and_value(pair: Any) -> bool:
    return len(pair) == 2 and isinstance(pair[0], _BYTES) and (pair[1] is None or isinstance(pair[1], _BYTES))


def _reject_coroutine(returned: object) -> None:
    if inspect.iscoroutine(returned):
        returned.close()
        raise InvalidReturnValue("a coroutine, but the function itself is not defined with async def")


def _reject_list_of_outputs(values: Sequence[Any], serializer: Callable[[Any], bytes]) -> None:
    """Raise InvalidReturnValue if a non-empty list that would be serialized as one value holds outputs."""
    first = values[0]
    # A user's own serializer may be written for a list of records.
    if isinstance(first, Output) or (isinstance(first, Record) and serializer is serde.json.serialize):
        raise InvalidReturnValue(
            f"a {type(values).__name__} of {type(first).__name__}s, but with a value_serializer a list "
            "is one value: yield the outputs, or return iter(outputs)"
        )


def _serialization_error(value: Any, cause: Exception) -> SerializationError:
    """Return the error for a value on which the user's serializer has raised ``cause``."""
    problem = f"cannot serialise a value of type {type(value).__name__}: {cause!r}"
    error = SerializationError(problem, hint="")
    # Chain the original error, which says whether the value is to blame, and which the program may name.
    error.__cause__ = cause
    return error


class Converter:
    """Applies the serializers of one worker, and checks its results. It runs on the function's threads.

    Args:
        work: the arguments of ``log.process``.
        check: finds the outputs that the log would reject.
    """

    def __init__(self, work: Work, check: OutputCheck) -> None:
        config = work.config
        self._check = check
        self._deserializer: Callable[[bytes], Any] | None = config.value_deserializer
        # The worker may hold several deserialized values at once: in a batch, on several threads, or in a
        # join. If the deserializer reuses one object, they would all be the same. ``FreshValues`` detects
        # that, and then replaces itself with the deserializer to use.
        is_join = config.is_stateful and len(work.source) > 1
        holds_several_values = config.batch_size or config.threads > 1 or is_join
        if self._deserializer is not None and holds_several_values:
            self._deserializer = FreshValues(self._deserializer, partial(setattr, self, "_deserializer"))

        # The source is read as a log if ``order`` is "partition", and otherwise as a queue of tasks.
        self.convert: Final = self.result_of if config.order == "partition" else self._result_of_task
        """Converts and checks the function's return value for one record or task."""

        self._reads_json = config.value_deserializer is serde.json.deserialize
        self._serializer = config.value_serializer
        self._inherits_metadata = config.inherit_metadata
        self.passes_bytes_unchanged = self._serializer is None and not self._inherits_metadata
        """Whether plain bytes need no conversion, and stand for one output with the input's key."""

        # Only the last stage has the pipeline's own name as its group. Each earlier one is a ``regroup``.
        self._is_regroup = work.group != work.pipeline
        self._is_regroup_function = self._is_regroup and config.state is None

    def input_of(self, record: Record) -> Record:
        """Return the record as the function receives it.

        Raises:
            DeserializationError: the deserializer has raised.
        """
        if self._deserializer is None or (raw := stored_record(record).value) is None:
            return record

        try:
            value = self._deserializer(raw)
        except RetryLater:
            raise
        except Exception as error:  # the deserializer is user code, and may raise anything
            raise DeserializationError(f"cannot deserialise the value: {error!r}", hint="") from error

        if type(record) is Record:
            return msgspec.structs.replace(record, value=value)
        # A task cannot be copied, because the function may set its result, and the worker must settle it.
        msgspec.structs.force_setattr(record, "_raw", raw)
        msgspec.structs.force_setattr(record, "value", value)
        return record

    def deserializing(self, function: Callable[[Record], Any]) -> Callable[[Record], Any]:
        """Return a function that calls this one with the deserialized record."""
        if self._deserializer is None:
            return function
        # ``CopyRecord`` forwards values as raw bytes, so give it the raw record. It also gets the
        # deserializing function ``input_of``, which it calls only if it needs to look inside the value.
        if type(function) is CopyRecord:
            return partial(function, deserialized=self.input_of)
        return lambda record: function(self.input_of(record))

    def result_of(self, returned: Any, record: Record) -> bytes | list[Output]:
        """Convert and check the function's return value for one record. Plain bytes may stay as they are.

        Raises:
            InvalidReturnValue, FailedResult, UncheckedOutputs.
        """
        if (
            type(returned) is bytes
            and self.passes_bytes_unchanged
            and self._check.sink_accepts(returned, record.key)
        ):
            return returned
        return self._check.checked(self.outputs_of(returned, record))

    def _result_of_task(self, returned: Any, task: Any) -> bytes | list[Output]:
        """Convert the function's return value for a task, like :meth:`result_of`.

        Also replace ``task.result`` with an immutable copy, because the user's code could modify the original
        before the result is written.
        """
        try:
            return self.result_of(returned, task)
        finally:
            # Copy ``task.result`` only after converting the return value. If the user's function is a
            # generator, its body runs during that conversion, and has not set ``task.result`` before.
            if task.result is not None:
                with suppress(InvalidRecord, SerializationError):  # raised again when the result is written
                    task.result = encode_result(task.result)

    def outputs_of(self, returned: Any, record: Record) -> list[Output]:
        """Convert the function's return value for one record to outputs, without checking them.

        Raises:
            InvalidReturnValue, FailedResult.
        """
        if isinstance(returned, BaseException):
            raise FailedResult(returned)

        if self._serializer is not None:
            if self._is_regroup_function and isinstance(returned, _SCALARS):
                advice = self._advice_for(returned, allows_objects=True)
                raise InvalidReturnValue(f"a value of type {type(returned).__name__}, {advice}")
            outputs = self._serialize_outputs(returned, record, self._serializer)
        else:
            outputs = self._encode_outputs(returned, record)

        if self._inherits_metadata and record.headers:
            return [_with_inherited_headers(output, record) for output in outputs]
        return outputs

    def _encode_outputs(self, returned: Any, record: Record, *, allows_objects: bool = True) -> list[Output]:
        """Convert a return value without a serializer. A bare value inherits the input record's key.

        Each output is copied before the next is requested, because the function may reuse its buffers.

        Args:
            allows_objects: whether a bare value may be something other than bytes.
        """
        if returned is None:
            return []
        if isinstance(returned, Output):
            # An output that holds only immutable objects needs no copy.
            is_immutable = (
                type(returned.value) in _IMMUTABLE_TYPES
                and type(returned.key) in _IMMUTABLE_TYPES
                and returned.headers is _NO_HEADERS
            )
            return [returned if is_immutable else _copy_of(returned, encoded(returned.value, encode_value))]
        if isinstance(returned, _BYTES):
            return [Output(bytes(returned), record.key)]

        if isinstance(returned, list | tuple | Iterator):
            # A tuple could be meant as a key and a value, so it must not silently become two records.
            is_tuple = isinstance(returned, tuple)
            if is_tuple and _may_be_key_and_value(returned):
                raise InvalidReturnValue(
                    "a tuple that could be a key and a value: return raftlog.Output(value, key) for one "
                    "record, or a list for two"
                )
            elements_may_be_objects = allows_objects and not is_tuple
            return [
                output
                for element in returned
                for output in self._encode_outputs(element, record, allows_objects=elements_may_be_objects)
            ]

        if allows_objects and isinstance(returned, Record):
            return self._encoded_record(returned, record)

        # In a ``regroup`` stage, a bare string is rejected, because it could be meant as a key or as a value.
        if (
            allows_objects
            and _is_one_value(returned)
            and not (self._is_regroup and isinstance(returned, str))
        ):
            return [Output(encoded(returned, encode_value), record.key)]

        return self._encoded_iterable(returned, record, allows_objects=allows_objects)

    def _encoded_iterable(self, returned: Any, record: Record, *, allows_objects: bool) -> list[Output]:
        """Convert a return value of no usual type. Raise InvalidReturnValue unless it holds bytes or
        outputs.
        """
        if isinstance(returned, Iterable) and not isinstance(returned, str | Mapping):
            # Accept only bytes and outputs here, because a DataFrame, for example, yields its column names.
            # On an error, name the container and not one of its elements.
            with suppress(InvalidReturnValue):
                return self._encode_outputs(iter(returned), record, allows_objects=False)

        _reject_coroutine(returned)
        advice = self._advice_for(returned, allows_objects=allows_objects)
        raise InvalidReturnValue(f"a value of type {type(returned).__name__}, {advice}")

    def _encoded_record(self, returned: Record, record: Record) -> list[Output]:
        """Convert a Record that the function has returned for the input ``record``, without a serializer."""
        if (raw := self._bytes_if_unchanged(returned.value, record)) is not None:
            return [Output(raw, returned.key)]
        # A value that was read as JSON stays JSON, even if it is a string or a number.
        if self._reads_json and not isinstance(returned.value, _BYTES):
            return self._serialize_outputs(returned, record, json_values.encode)
        return self._encode_outputs(Output(returned.value, returned.key), record)

    def _advice_for(self, returned: Any, *, allows_objects: bool) -> str:
        """Return the end of the error message for a return value whose type is not supported."""
        if not allows_objects:
            return "in a tuple: return raftlog.Output(value, key) for one record, or a list for several"
        if self._is_regroup and isinstance(returned, _SCALARS):
            return (
                "which could be a key or a value: pass the function to regroup as key= or where=, or return "
                "raftlog.Output(value, record.key)"
            )
        return (
            "but must return None, bytes, a string, a dict, an object with fields, its record, an Output "
            "or a list of these: convert the value, or pass a value_serializer such as raftlog.serde.json"
        )

    def _bytes_if_unchanged(self, value: Any, record: Record) -> bytes | None:
        """Return the input's bytes if they deserialize to this value. Encoding the value again would make a
        filter drop the fields that the deserializer ignores, and rename those with an alias.
        """
        raw = stored_record(record).value
        if self._deserializer is None or raw is None:
            return None
        is_equal = call_guarded(lambda deserialize: deserialize(raw) == value, self._deserializer)
        return raw if is_equal is True else None

    def _serialize_outputs(
        self, returned: Any, record: Record, serializer: Callable[[Any], bytes]
    ) -> list[Output]:
        """Convert the function's return value to outputs, by applying the user's ``value_serializer``.

        A list is one value, whereas a generator yields several. A bare value inherits the key of the input
        ``record``.
        """
        outputs = []
        elements = returned if isinstance(returned, Iterator) else (returned,)
        for element in elements:
            _reject_coroutine(element)
            if isinstance(element, list | tuple) and element:
                _reject_list_of_outputs(element, serializer)
            if element is None:
                continue

            if isinstance(element, Record):
                unserialized = Output(element.value, element.key)
                # A returned Record whose value is still raw bytes is forwarded without serializing it. With a
                # deserializer, bytes are its result (decompressed data, for example), and must be serialized.
                if self._deserializer is None and isinstance(unserialized.value, _BYTES):
                    outputs.append(_copy_of(unserialized, unserialized.value))
                    continue
            else:
                unserialized = element if isinstance(element, Output) else Output(element, record.key)

            try:
                value = None if unserialized.value is None else serializer(unserialized.value)
            except RetryLater:
                raise
            except Exception as error:  # the serializer is user code, and may raise anything
                raise FailedResult(_serialization_error(unserialized.value, error)) from error

            # Copy the output if the user's code could still change a part of it: the function has built the
            # Output itself, the serializer has returned something other than bytes, or the key is not the
            # input record's.
            if unserialized is element or type(value) is not bytes or unserialized.key is not record.key:
                outputs.append(_copy_of(unserialized, value))
            else:
                outputs.append(Output(value, record.key))
        return outputs

    def results_of(self, returned: Any, records: Sequence[Record]) -> list[CallResult]:
        """Convert the function's return value for a batch to one result for each record.

        Raises:
            InvalidReturnValue: the value is not a sequence with one result for each record.
        """
        expected = (
            f"but with batch_size it must return a list with one result for each of {len(records)} records"
        )
        if is_data_frame(returned):  # iterating over it would yield its column names
            raise InvalidReturnValue(f"a DataFrame, {expected}, such as {json_values.FRAME_TO_ROWS}")
        if not isinstance(returned, Iterable) or isinstance(returned, (str, Mapping, *_BYTES)):
            _reject_coroutine(returned)
            raise InvalidReturnValue(f"a value of type {type(returned).__name__}, {expected}")

        # A generator may reuse its buffers, so each result is converted before the next is requested.
        remaining = iter(returned)
        results = [call_guarded(self._result_of_pair, pair) for pair in zip(records, remaining, strict=False)]
        count = len(results) + sum(1 for _ in remaining)
        if count != len(records):
            raise InvalidReturnValue(f"{count} results, {expected}")
        return results

    def _result_of_pair(self, pair: tuple[Record, Any]) -> bytes | list[Output]:
        record, returned = pair
        return self.convert(returned, record)


def _with_inherited_headers(output: Output, record: Record) -> Output:
    """Give an output the headers of its input, except those that it has itself."""
    replaced = _NOT_INHERITED.union(name for name, _ in output.headers)
    inherited = [(name, value) for name, value in record.headers if name not in replaced]
    headers = (*inherited, *output.headers)
    return Output(output.value, output.key, output.topic, headers, output.partition, output.timestamp_ms)
