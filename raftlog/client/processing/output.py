"""What the function of ``log.process`` returns, and how it is called."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from raftlog.client.processing.work import Output
from raftlog.record.rows import as_bytes
from raftlog.record.types import Record

ENDINGS: Final = (KeyboardInterrupt, SystemExit, GeneratorExit, asyncio.CancelledError)
"""What ends a program or an asyncio task. All else is about the record: a panic of a library in Rust, for
example, is no ``Exception``."""


def is_end(error: BaseException) -> bool:
    """Whether this ends the worker, and is not about its record. A record whose work exits with an error, or
    awaits something that was cancelled, would do the same to each worker."""
    if isinstance(error, SystemExit):
        return not error.code
    if isinstance(error, asyncio.CancelledError):
        try:
            running = asyncio.current_task()
        except RuntimeError:  # there is no event loop
            return False
        return running is None or running.cancelling() > 0
    return isinstance(error, ENDINGS)


Outputs: TypeAlias = "bytes | Output | Iterable[bytes | Output] | None"
Function: TypeAlias = Callable[[Record], Outputs]
Called: TypeAlias = list[Output] | BaseException
"""What the function returned for a record, or raised."""


class WrongResult(TypeError):
    """The function has returned what can be no output. That is a fault of the program, and not of a
    record."""


class Pair(list[Output]):
    """The outputs of a function that has returned a tuple of two values. It may have meant (key, value)."""


def outputs_of(made: Any, record: Record) -> list[Output]:
    """The outputs that a function has returned. Bytes become an output with the record's key.

    Raises:
        WrongResult: the function has returned something else.
    """
    if made is None:
        return []
    if isinstance(made, Output):
        return [made]
    if isinstance(made, bytes | bytearray | memoryview):
        return [Output(as_bytes(made, "value"), record.key)]
    if isinstance(made, Iterable) and not isinstance(made, str | Mapping):
        outputs = [output for each in made for output in outputs_of(each, record)]
        is_pair = type(made) is tuple and [*map(type, made)] == [bytes, bytes]
        return Pair(outputs) if is_pair else outputs
    if inspect.iscoroutine(made):
        made.close()
        raise WrongResult("a coroutine: only raftlog.aio awaits the function")
    raise WrongResult(
        f"a value of type {type(made).__name__}, and not None, bytes, an Output or several of these: encode "
        "it, as with text.encode() or json.dumps(value).encode()"
    )


class _TakesErrors:
    """Ends calls of user code. What it raises is about one record, and becomes the last result, unless it is
    one of ``endings``."""

    __slots__ = ("_called", "_endings")

    def __init__(self, called: list[Called], endings: tuple[type[BaseException], ...]) -> None:
        self._called = called
        self._endings = endings

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        if error is None or isinstance(error, self._endings):
            return False
        self._called.append(error)
        return True


def call_all(function: Function, records: Iterable[Record], called: list[Called]) -> None:
    """Call the function for one record after another, until it raises, and add to ``called`` what came of
    it. On a thread of its own nobody else raises anything, so ``sys.exit`` is about the record, too."""
    with _TakesErrors(called, ()):
        for record in records:
            called.append(outputs_of(function(record), record))


async def await_all(
    function: Callable[[Record], Any], records: Iterable[Record], called: list[Called]
) -> None:
    """As :func:`call_all`, for a function that may be asynchronous."""
    with _TakesErrors(called, ENDINGS):
        for record in records:
            made = function(record)
            if inspect.isawaitable(made):
                made = await made
            called.append(outputs_of(made, record))
