"""A coroutine that is created only when the I/O thread starts it."""

from collections.abc import Callable, Coroutine, Generator
from typing import Any


class Deferred[T](Coroutine[Any, Any, T]):
    """Stands for ``function(*arguments)``, in a blocking call that Ctrl-C may interrupt.

    An interrupt can arrive after a coroutine has been created and before any ``try`` block could close it.
    Python would then warn that the coroutine was never awaited. This object can be dropped without a warning.
    """

    __slots__ = ("_arguments", "_function", "_work")

    def __init__[*Arguments](
        self, function: Callable[[*Arguments], Coroutine[Any, Any, T]], *arguments: *Arguments
    ) -> None:
        self._function: Callable[..., Coroutine[Any, Any, T]] = function
        self._arguments = arguments
        self._work: Coroutine[Any, Any, T] | None = None

    def _created(self) -> Coroutine[Any, Any, T]:
        if self._work is None:
            self._work = self._function(*self._arguments)
        return self._work

    def send(self, value: Any) -> Any:
        """Start or resume the coroutine."""
        return self._created().send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the coroutine."""
        return self._created().throw(*error)

    def close(self) -> None:
        """Close the coroutine, if it has been created."""
        if self._work is not None:
            self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self._created().__await__()
