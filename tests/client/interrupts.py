"""Interrupts a thread at a chosen point in raftlog's code, as a signal handler that raises would.

CPython runs signal handlers between two instructions of the main thread, and only where it checks for them:
when a function starts or resumes, at the end of a loop iteration, and after a call (ceval.c,
``eval_breaker``). This module raises at exactly those points. If there were more, not even ``with lock:``
could be written safely.
"""

import dis
import gc
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Self

import raftlog

HOME = str(Path(raftlog.__file__).parent)
Point = tuple[str, str, int, int]
"""A point in the code, as (file, function, line, instruction)."""

_LOOKS = {"RESUME", "JUMP_BACKWARD", "CALL", "CALL_FUNCTION_EX", "CALL_KW", "CALL_INTRINSIC_1"}


class Interrupted(BaseException):
    """A stand-in for KeyboardInterrupt, which ``except Exception`` does not catch."""


class Visits:
    """Traces the points at which a signal handler could run, and calls a function at each.

    Args:
        act: Called at each point, with the point and the number of earlier visits to it.
    """

    def __init__(self, act: Callable[[Point, int], None]) -> None:
        self.counts: dict[Point, int] = {}
        self._act = act

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Trace the code that this thread runs inside the ``with`` block."""
        before = sys.gettrace()
        gc.disable()  # Python only logs exceptions from finalizers, so there is nothing to test in them
        sys.settrace(self._enter)
        try:
            yield
        finally:
            sys.settrace(before)
            gc.enable()

    def _enter(self, frame: FrameType, event: str, _: Any) -> Any:
        code = frame.f_code
        _, points = _known.get(id(code)) or _known.setdefault(id(code), (code, points_of(code)))
        if not points:
            return None
        frame.f_trace_lines = False

        def trace(frame: FrameType, event: str, _: Any) -> Any:
            point = points.get(frame.f_lasti)
            if point is not None and event == "opcode":
                passed = self.counts.get(point, 0)
                self.counts[point] = passed + 1
                self._act(point, passed)
            return trace

        # Python turns on the events for instructions only if the frame already has its trace function.
        frame.f_trace = trace
        frame.f_trace_opcodes = True
        return trace


_known: dict[int, tuple[CodeType, dict[int, Point]]] = {}
"""A cache of each code object's interrupt points. It is keyed by id, because hashing a code object is
slow.
"""


def points_of(code: CodeType) -> dict[int, Point]:
    """Return the points in raftlog's code before which a signal handler may run, by instruction offset."""
    if not code.co_filename.startswith(HOME) or code.co_name in ("__del__", "<module>"):
        return {}
    name = Path(code.co_filename).relative_to(HOME).as_posix()
    found: dict[int, Point] = {}
    looked, line = False, code.co_firstlineno
    for instruction in dis.get_instructions(code):
        if instruction.positions is not None and instruction.positions.lineno is not None:
            line = instruction.positions.lineno
        if looked:
            found[instruction.offset] = name, code.co_qualname, line, instruction.offset
        looked = instruction.opname in _LOOKS
    return found


def at(point: Point, visit: int, act: Callable[[], None]) -> Visits:
    """Return a tracer that calls ``act`` once, at the given visit (counted from 0) to the point."""
    done = False

    def look(here: Point, passed: int) -> None:
        nonlocal done
        if here == point and passed == visit and not done:
            done = True
            act()

    return Visits(look)


def interrupt() -> None:
    """Raise Interrupted."""
    raise Interrupted


class Steps:
    """Triggers an event at a numbered step of a run. A step is one visit to a point where a signal handler
    could run.

    Args:
        at: The number of the step, counted from 1. With -1 the event is never triggered.
        event: The function to call at that step.

    Attributes:
        count: The number of steps taken.
        where: The function and line at which the event was triggered.
    """

    def __init__(self, at: int = -1, event: Callable[[], None] = interrupt) -> None:
        self.count = 0
        self.where = ""
        self._at = at
        self._event = event
        self._watching = Visits(self._step).watch()

    def _step(self, point: Point, passed: int) -> None:
        self.count += 1
        if self.count == self._at:
            self.where = f"{point[1]}:{point[2]}"
            self._event()

    def __enter__(self) -> Self:
        self._watching.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._watching.__exit__(None, None, None)


def steps_of(run: Callable[[], object], about: int) -> Iterator[int]:
    """Yield roughly ``about`` steps at which to interrupt a run, spread over all of it. INTERRUPTS=all yields
    every step.
    """
    with Steps() as steps:
        run()
    stride = 1 if os.environ.get("INTERRUPTS") == "all" else max(steps.count // about, 1) | 1
    yield from range(1, steps.count + 1, stride)
