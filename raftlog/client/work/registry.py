"""Remembers this process's processors and queue workers, so that edited code can replace its earlier version.

In a notebook, each run of a cell starts another processor, and often drops the handle of the previous one.
If both ran, they would share the records, and some results would come from code that no longer exists.

One run of a script or a cell may also start the same function several times, for example once for each GPU.
Nothing was edited between those calls, so they all keep running, even if the function's values differ.
"""

import asyncio
import gc
import inspect
import logging
import os
import sys
import threading
from collections import deque
from collections.abc import Iterable, Sequence
from dataclasses import is_dataclass
from functools import partial
from itertools import islice
from types import CodeType, FunctionType, MethodType
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import ProcessingFailed

log = logging.getLogger("raftlog.client")

_PARTS_MAX: Final = 2_000
"""How many objects a fingerprint covers. A function may refer to a large model, or to itself."""


class Registration(NamedTuple):
    """Describes one call of ``log.process`` or ``queue.work``."""

    key: tuple[int, str, str]
    """The id of the process, which a forked child does not share, the id of the cluster, and the group."""
    queue: str | None
    """The topic of a queue's worker. Unrelated queues often have the same group, because it has a default."""
    loop: asyncio.AbstractEventLoop | None
    """The event loop of a processor of ``raftlog.aio``, or None for one of a blocking Log."""
    share: tuple[str, frozenset[str]]
    """The runtime's name for its process, and the source topics. Calls that agree on both share records."""
    fingerprint: list[object]
    """The code, with the values that it refers to."""
    definitions: list[object]
    """The functions' definitions and their sinks, without any values."""
    top_level: CodeType | None
    """The script or the cell that was running at the time of the call, if that is known."""

    @classmethod
    def of(
        cls,
        cluster: ClusterClient,
        group: str,
        sources: Iterable[str],
        steps: Sequence[tuple[object, str | None]],
        settings: Iterable[object],
        *,
        queue: str | None = None,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> Registration:
        """Describe a call that is about to start its workers.

        Args:
            steps: Each function with its sink.
            settings: The other arguments that determine the results, such as serializers.
        """
        key = os.getpid(), cluster.bootstrap.cluster_id, group
        share = cluster.runtime.process, frozenset(sources)
        fingerprint = _fingerprint([*steps, *settings])
        definitions: list[object] = [(_definition_of(function), sink) for function, sink in steps]
        return cls(key, queue, loop, share, fingerprint, definitions, _running_top_level())

    def _replaces(self, earlier: Registration) -> bool:
        """Return whether this call reads the same records as an earlier one, but with other code."""
        if (earlier.queue, earlier.share) != (self.queue, self.share):
            return False
        if earlier.fingerprint == self.fingerprint:
            return False

        is_same_run = self.top_level is not None and self.top_level is earlier.top_level
        # The threads of a script may start their workers after its last line has run.
        has_script_ended = not threading.main_thread().is_alive()
        if is_same_run or has_script_ended:
            return earlier.definitions != self.definitions
        return True

    def stop_earlier_versions(self) -> list[Any]:
        """Stop the workers that read the same records with other code, and return their handles.

        Those of a blocking Log have ended on return. Those on an event loop start no further call.
        """
        earlier = [handle for handle, entry in _running(self.key).items() if self._replaces(entry)]
        for handle in earlier:
            problem = (
                f"group {self.key[2]} was started again with other code, so this process has stopped the "
                "earlier workers"
            )
            log.warning("%s", problem)
            hint = "use the newer call's handle. To run both versions, give each its own group"
            handle._supersede(ProcessingFailed(problem, hint=hint, topic=None, partition=None, offset=None))
        return earlier

    def add(self, handle: object) -> None:
        """Remember the call's handle.

        The handle needs the methods ``done`` and ``_supersede``, which stops it and makes it raise the given
        error. ``log.stop_processors`` calls its ``_interrupt`` or, if it has an event loop, its ``close``.
        """
        _entries[handle] = self


_entries: WeakKeyDictionary[Any, Registration] = WeakKeyDictionary()
"""The entry for each handle. Running workers keep their handle alive."""


def running_processors(
    cluster_id: str, group: str, queue: str | None, loop: asyncio.AbstractEventLoop | None = None
) -> list[Any]:
    """Return the handles of a group that run on this event loop, or else on blocking Logs. With ``queue``,
    return only the workers of that topic's queue.
    """
    running = _running((os.getpid(), cluster_id, group))
    return [
        handle for handle, entry in running.items() if entry.loop is loop and queue in (None, entry.queue)
    ]


def _running(key: tuple[int, str, str]) -> dict[Any, Registration]:
    # Unlike iterating over the dictionary, keyrefs() is safe while another thread adds an entry.
    handles = filter(None, (ref() for ref in _entries.keyrefs()))
    running = {}
    for handle in handles:
        entry = _entries[handle]
        if entry.key != key or handle.done():
            continue
        # The task of a processor never ends if its event loop was closed without cancelling it.
        if entry.loop is None or not entry.loop.is_closed():
            running[handle] = entry
    return running


def _running_top_level() -> CodeType | None:
    """Return the code of the script, module or notebook cell that the main thread is running, if any."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None:
        return None

    # Between two cells, this is the frame of the script that launched the notebook's kernel. The kernel has
    # replaced that script's module ``__main__`` with the notebook's own.
    scope = frame.f_globals
    is_launcher = scope.get("__name__") == "__main__" and scope is not vars(sys.modules["__main__"])
    return None if is_launcher else frame.f_code


def _definition_of(function: object) -> object:
    """Return the code or the class that defines a callable, whatever arguments or attributes it has."""
    if isinstance(function, partial):
        return _definition_of(function.func)
    if isinstance(function, MethodType):
        return _definition_of(function.__func__)
    if isinstance(function, FunctionType):
        unwrapped = inspect.unwrap(function)
        return unwrapped.__code__ if isinstance(unwrapped, FunctionType) else unwrapped
    return function if isinstance(function, type) or inspect.isroutine(function) else type(function)


def _fingerprint(roots: Iterable[object]) -> list[object]:
    """Describe code, and the constants and other code that it refers to, as a list of plain values.

    Running the same cell again creates new functions and classes, which get the same fingerprint.
    """
    parts: list[object] = []
    waiting = deque(roots)
    while waiting and len(parts) < _PARTS_MAX:
        value = waiting.popleft()
        if value is None or type(value) in (str, bytes, int, float, bool):
            parts.append(value)
        else:
            parts.append(type(value).__name__)
            waiting.extend(islice(_parts_of(value), _PARTS_MAX))
    return parts


def _parts_of(value: object) -> Iterable[object]:
    """Return the objects that determine what a value does.

    Lists, sets and most instances have no parts here, because they change while the same code runs.
    """
    if isinstance(value, FunctionType):
        return _parts_of_function(value)
    if isinstance(value, CodeType):
        return value.co_code, value.co_names, value.co_consts
    if isinstance(value, partial | MethodType | staticmethod | classmethod):
        return gc.get_referents(value)

    if isinstance(value, type):
        return _parts_of_class(value)

    is_operator_part = type(value).__module__.startswith("raftlog.processing.")  # such as an aggregate
    if callable(value) or is_dataclass(value) or is_operator_part:
        return type(value), object.__getstate__(value)
    if type(value) is dict:
        return value.copy().items()  # another thread may be changing the original
    return value if isinstance(value, tuple) else ()


def _parts_of_function(function: FunctionType) -> Iterable[object]:
    """Return a function's code, its defaults, and the values that it captures or reads from the script."""
    # Ray sends a copy of these globals to its actors, so editing one of them changes the code.
    scope = function.__globals__ if function.__module__ == "__main__" else {}
    used = [scope[name] for name in _names_in(function.__code__) if name in scope]
    captured = gc.get_referents(*function.__closure__ or ())
    return function.__code__, function.__defaults__, function.__kwdefaults__, *captured, *used


def _parts_of_class(cls: type) -> Iterable[object]:
    """Return the bases and the methods of a user's class, or only the name of any other."""
    if cls.__module__.partition(".")[0] in ("raftlog", "builtins"):
        # Users do not edit these classes. Their methods would fill the fingerprint, and hide the user's code.
        return (cls.__qualname__,)
    return *cls.__bases__, *filter(callable, vars(cls).values())


def _names_in(code: CodeType) -> list[str]:
    """Return the names that a function uses, also in its comprehensions and inner functions."""
    inner = [
        name for constant in code.co_consts if isinstance(constant, CodeType) for name in _names_in(constant)
    ]
    return [*code.co_names, *inner]
