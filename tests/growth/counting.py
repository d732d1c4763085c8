"""Counts the work that a piece of raftlog's code does, so that tests of growth need no clock.

A test of growth does the same thing in young and in aged state, and compares the two counts::

    def cost(volumes):
        state = build(volumes)
        with counted() as work:
            state.add_one_more()
        return work

    assert_flat(young=cost(10), aged=cost(10_000))

The block may also run a simulated cluster. Only raftlog's own work is counted, with the libraries that it
calls. The work of the simulator and of the test is left out, because a simulated disk, for example, searches
all of its files where a real one does not.

One kind of work stays invisible: a loop in C that neither allocates memory nor calls Python code, such as
``max`` over a list of integers.
"""

import gc
import sys
import tracemalloc
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType
from unittest.mock import patch

import raftlog
from simulator.environment.bucket import SimStore
from simulator.environment.disk import SimDisk, Step

_PRODUCT = f"{Path(raftlog.__file__).parent}/"
_SCAFFOLDING = tuple(f"{Path(__file__).parents[2] / folder}/" for folder in ("simulator", "tests"))

_TRACING_BYTES = 1024
"""Allocations up to this size are ignored, because tracing itself allocates a frame object for each call."""
_NOISE = {"lines": 50, "allocated_bytes": 16_384, "written_bytes": 256, "uploaded_bytes": 256}
"""For each measure, a difference that is too small to count as growth."""
_traced_before: dict[int, CodeType] = {}


@dataclass
class Work:
    """The work that was done in a ``counted`` block.

    Attributes:
        lines: the lines of Python that were executed. Each round of a loop or a comprehension counts.
        allocated_bytes: the sum, over all executed lines, of the memory that the line needed at its peak.
            This reveals copies that are made in C, as by ``list(items)``, ``sorted`` or an encoder.
        written_bytes: the bytes that were written to simulated disks.
        uploaded_bytes: the bytes that were written to simulated object stores.
        lines_by_function: ``lines`` for each function.
        bytes_by_function: ``allocated_bytes`` for each function.
    """

    lines: int = 0
    allocated_bytes: int = 0
    written_bytes: int = 0
    uploaded_bytes: int = 0
    lines_by_function: Counter[str] = field(default_factory=Counter, repr=False)
    bytes_by_function: Counter[str] = field(default_factory=Counter, repr=False)


@contextmanager
def counted() -> Iterator[Work]:
    """Count the work that this thread does in the block. The result is complete when the block has ended.

    Counted code runs about 30 times slower than usual, so build the aged state before the block.
    """
    work, tracer = Work(), _Tracer()
    log_step, upload = SimDisk._log, SimStore.write

    def log_counted(disk: SimDisk, step: Step) -> None:
        work.written_bytes += len(step.data)
        log_step(disk, step)

    def upload_counted(store: SimStore, name: str, data: bytes) -> None:
        work.uploaded_bytes += len(data)
        upload(store, name, data)

    with ExitStack() as stack:
        stack.enter_context(patch.object(SimDisk, "_log", log_counted))
        stack.enter_context(patch.object(SimStore, "write", upload_counted))
        if gc.isenabled():  # A collection would run the finalizers of other tests' objects.
            gc.disable()
            stack.callback(gc.enable)
        if not tracemalloc.is_tracing():
            tracemalloc.start()
            stack.callback(tracemalloc.stop)
        # tracemalloc also counts the allocations of other threads, such as a client that an earlier test has
        # left running. With a long switch interval, those threads do not interrupt the block.
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(10.0)
        stack.callback(sys.settrace, sys.gettrace())
        sys.settrace(tracer.on_call)
        yield work
    for key, (lines, allocated) in tracer.totals.items():
        code = _traced_before[key]
        name = f"{code.co_filename.removeprefix(_PRODUCT)}:{code.co_firstlineno} {code.co_qualname}"
        work.lines_by_function[name] += lines
        work.bytes_by_function[name] += allocated
    work.lines, work.allocated_bytes = work.lines_by_function.total(), work.bytes_by_function.total()


def assert_flat(young: Work, aged: Work, factor: float = 2.0) -> None:
    """Fail if any measure of ``aged`` exceeds ``factor`` times that of ``young``, and name the functions
    whose work has grown most."""
    assert young.lines, "the counted block ran none of raftlog's code"
    grown = [
        f"{measure} grew from {getattr(young, measure):,} to {getattr(aged, measure):,}"
        for measure, noise in _NOISE.items()
        if getattr(aged, measure) > factor * getattr(young, measure) + noise
    ]
    assert not grown, "\n".join([*grown, *largest_increases(young, aged)])


def assert_all_flat(young: Mapping[str, Work], aged: Mapping[str, Work], factor: float = 1.25) -> None:
    """Compare several named actions as :func:`assert_flat` does. ``pytest -rP`` shows their counts."""
    failures = []
    for name in young:
        counts = (
            f"{getattr(young[name], each):,} -> {getattr(aged[name], each):,} {each}" for each in _NOISE
        )
        print(f"{name}: {', '.join(counts)}")
        try:
            assert_flat(young[name], aged[name], factor)
        except AssertionError as error:
            failures.append(f"{name}: {error}")
    assert not failures, "\n".join(failures)


def largest_increases(young: Work, aged: Work, count: int = 5) -> list[str]:
    """Describe the functions whose lines, and those whose allocations, have grown most."""
    return [
        f"  +{increase:,} {unit} in {name}"
        for unit, increases in (
            ("lines", aged.lines_by_function - young.lines_by_function),
            ("bytes", aged.bytes_by_function - young.bytes_by_function),
        )
        for name, increase in increases.most_common(count)
    ]


class _Tracer:
    """Charges each executed line, and the memory that it allocates, to a function of raftlog."""

    def __init__(self) -> None:
        self.totals: dict[int, list[int]] = {}
        """The lines and the allocated bytes of each function, by the id of its code."""
        self._accounts: dict[int, list[int] | None] = {}
        """The totals that each frame's work is added to, or None if it is not counted, by the frame's id.

        This is not a stack, because calls and returns do not pair up when a nested coroutine is cancelled.
        """
        self._account: list[int] | None = None
        self._memory = 0

    def on_call(self, frame: FrameType, event: str, argument: object) -> object:
        code = frame.f_code
        if id(code) in _traced_before:
            self._charge_memory()
        else:  # Python has just allocated a table of the function's lines, which only tracing needs.
            _traced_before[id(code)] = code
        if code.co_filename.startswith(_PRODUCT):
            account = self.totals.setdefault(id(code), [0, 0])
        elif code.co_filename.startswith(_SCAFFOLDING):
            account = None
        else:  # The work of a library, or of a generated method, is charged to its caller.
            account = self._account
        self._account = self._accounts[id(frame)] = account
        frame.f_trace_lines = account is not None
        self._reset_memory()
        return self._on_event

    def _on_event(self, frame: FrameType, event: str, argument: object) -> object:
        self._charge_memory()
        if event == "return":  # A generator or a coroutine also returns whenever it is suspended.
            self._account = self._accounts.get(id(frame.f_back))
        else:
            self._account = self._accounts.get(id(frame))
            if event == "line" and self._account is not None:
                self._account[0] += 1
        self._reset_memory()
        return self._on_event

    def _charge_memory(self) -> None:
        if (account := self._account) is not None:
            allocated = tracemalloc.get_traced_memory()[1] - self._memory
            if allocated > _TRACING_BYTES:
                account[1] += allocated

    def _reset_memory(self) -> None:
        tracemalloc.reset_peak()
        self._memory = tracemalloc.get_traced_memory()[0]
