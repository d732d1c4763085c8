"""Counts what the brokers and the clients in this process do. The process runs in virtual time."""

import asyncio
import itertools
import os
import selectors
import socket
import sys
import tracemalloc
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any, Final

from _virtual_time import scheduler

SYNC_S: Final = 200e-6
"""The virtual time that a sync takes."""
LARGE_BYTES: Final = 16 << 10
"""Smaller allocations are not counted, because the instructions already account for them."""
_BROKER_THREAD: Final = "raftlog-local"
"""The name of the thread in which ``LocalCluster`` runs its brokers."""
_UNCOUNTED: Final = (
    str(Path(__file__).parent),
    selectors.__file__,
    # In production, uvloop does the work of these modules in C.
    *(each.__file__ for each in (asyncio.base_events, asyncio.selector_events, asyncio.events)),
    asyncio.transports.__file__,
)


def _side() -> str:
    return "brokers" if _BROKER_THREAD in scheduler.current.lineage else "client"


class Meter:
    """Counts during the blocks of :meth:`measure`, separately for the brokers' and the client's threads.

    Attributes:
        costs: Maps a name such as "brokers instructions" to its total in the last block.
        profile: Maps a side and a function to its number of instructions in the last block.
    """

    def __init__(self) -> None:
        self.costs: Counter[str] = Counter()
        self.profile: Counter[str] = Counter()
        self._is_on = self._sees_copies = False
        self._memory: int | None = None
        """The allocated bytes at the last instruction, or None if uncounted code has run since."""
        self._tracers: defaultdict[str, dict[Any, Any]] = defaultdict(dict)
        """Maps a side and a code object to its trace function, or to None if the code is not counted."""
        self._totals: list[Callable[[], None]] = []

    def add(self, name: str, amount: int = 1) -> None:
        """Add to a cost of the side to which the running thread belongs."""
        if self._is_on:
            self.costs[f"{_side()} {name}"] += amount

    @contextmanager
    def measure(self, *, copies: bool = False) -> Iterator[None]:
        """Count during a block. With ``copies``, also count large allocations, which is much slower."""
        self.costs, self.profile, began = Counter(), Counter(), scheduler.now
        self._tracers.clear()
        self._totals.clear()
        self._is_on, self._sees_copies = True, copies
        if copies:
            tracemalloc.start()
        self.on_resume()
        try:
            yield
        finally:
            sys.settrace(None)
            tracemalloc.stop()
            self._is_on = self._sees_copies = False
        for add_total in self._totals:
            add_total()
        self.costs["elapsed µs"] = round((scheduler.now - began) * 1e6)

    def on_resume(self) -> None:
        """Trace the running thread, which has just woken up."""
        if not self._is_on:
            return
        self.add("wake-ups")
        self._memory, tracers = None, self._tracers[_side()]

        def on_call(frame: FrameType, _event: str, _argument: object) -> Any:
            try:
                tracer = tracers[frame.f_code]
            except KeyError:
                tracer = tracers[frame.f_code] = self._new_tracer(frame)
            if self._sees_copies:  # C code may have copied data before it calls this function.
                self._count_allocation(is_leaving=True)
            if tracer is not None:
                # Python turns on the events for instructions only if the frame already has its tracer.
                frame.f_trace = tracer
                frame.f_trace_lines, frame.f_trace_opcodes = False, True
            return tracer

        sys.settrace(on_call)

    def _new_tracer(self, frame: FrameType) -> Any:
        code, side = frame.f_code, _side()
        if code.co_filename.startswith(_UNCOUNTED):
            return None
        instructions = calls = 0

        def trace(frame: FrameType, event: str, _argument: object) -> None:
            nonlocal instructions, calls
            if self._sees_copies:
                caller = frame.f_back
                self._count_allocation(is_leaving=event == "return" and not (caller and caller.f_trace))
            if event == "opcode":
                instructions += 1
            elif event == "return":
                calls += 1

        def add_total() -> None:
            self.costs.update({f"{side} instructions": instructions, f"{side} calls": calls})
            self.profile[f"{side} {Path(code.co_filename).name}:{code.co_qualname}"] += instructions

        self._totals.append(add_total)
        return trace

    def _count_allocation(self, *, is_leaving: bool) -> None:
        allocated, peak = tracemalloc.get_traced_memory()
        if self._memory is not None and peak - self._memory >= LARGE_BYTES:
            self.add("bytes allocated", peak - self._memory)
        self._memory = None if is_leaving else allocated
        tracemalloc.reset_peak()


meter: Final = Meter()


class _Socket(socket.socket):
    """Counts sends, and replaces TCP with Unix sockets.

    TCP has timers that run in real time, and may deliver data after ``send`` has returned, when the virtual
    clock has already jumped ahead.
    """

    _ports: Final = itertools.count(20_000)

    def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None) -> None:
        super().__init__(socket.AF_UNIX, socket.SOCK_STREAM, 0, fileno)
        self._port = 0

    def bind(self, address: Any) -> None:
        self._port = address[1] or next(self._ports)
        super().bind(_abstract_name(self._port))

    def connect(self, address: Any) -> None:
        super().connect(_abstract_name(address[1]))

    def accept(self) -> Any:
        connection, _ = super().accept()
        return connection, connection.getpeername()

    def getsockname(self) -> Any:
        return "127.0.0.1", self._port

    def getpeername(self) -> Any:
        return "127.0.0.1", 1

    def setsockopt(self, level: int, *option: Any) -> None:
        if level == socket.SOL_SOCKET:
            super().setsockopt(level, *option)

    def send(self, data: Any, *options: Any) -> int:
        return self._count(super().send(data, *options))

    def sendmsg(self, buffers: Any, *options: Any) -> int:
        return self._count(super().sendmsg(buffers, *options))

    def _count(self, sent: int) -> int:
        meter.add("sends")
        meter.add("bytes sent", sent)
        return sent


def _abstract_name(port: int) -> str:
    return f"\0raftlog-regress-{os.getpid()}-{port}"


def install() -> None:
    """Make sockets and files report to the meter. From now on, a sync only lets virtual time pass."""
    real_write = os.pwritev

    def write(*arguments: Any) -> int:
        written = real_write(*arguments)
        meter.add("bytes written", written)
        return written

    def sync(_descriptor: int) -> None:
        meter.add("syncs")
        scheduler.sleep(SYNC_S)

    vars(os).update(pwritev=write, fsync=sync, fdatasync=sync)
    vars(socket).update(socket=_Socket)
    scheduler.on_resume = meter.on_resume
