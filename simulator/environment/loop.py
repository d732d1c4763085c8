"""An event loop in virtual time: a whole cluster in one thread, repeatable from one seed.

The loop never sleeps. When no callback is ready, the clock jumps to the next timer, so hours pass in a second
and no result depends on the machine's speed. A seeded Random decides the order of callbacks and every other
random choice, including the bytes that ``secrets`` and ``uuid`` would get from the operating system. The same
seed gives the same run, callback for callback, which :attr:`SimLoop.trace` verifies.

A simulated process is a *node*. Code belongs to the node in whose context it was started: ``current_node`` is
a context variable, which tasks and callbacks inherit. Callbacks of one node run in the order in which they
were scheduled, as on a real loop. Between nodes the order is random, as between real processes. ``kill`` is
SIGKILL: the node's callbacks and timers never run, and its tasks stop where they are, without running
``finally`` blocks.

Computation takes no virtual time unless the code calls :meth:`SimLoop.spend`. The node then does nothing else
for that time, and incoming events wait, as they do in a busy process.
"""

import asyncio
import heapq
import math
import os
import random
import struct
import sys
import threading
import time
import weakref
from asyncio import Handle, Task, TimerHandle
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from inspect import iscoroutine
from typing import Any, Final, NoReturn, TypeVar, TypeVarTuple
from zlib import crc32

T = TypeVar("T")
Ts = TypeVarTuple("Ts")

WALL_EPOCH_MS: Final = 1_700_000_000_000
"""The start time of the simulated wall clocks."""
START_TIME: Final = 1_000.0
"""The value of ``loop.time()`` at the start. It is not 0, to reveal code that treats 0 as "unset"."""
CLOSE_ATTEMPTS_MAX: Final = 100
_AT_ONCE_S: Final = 0.0005
"""uvloop treats a timer with a delay of at most this many seconds as ``call_soon``."""


class SimulationError(Exception):
    """The simulation cannot continue. The message says why."""


class NoProgress(SimulationError):
    """The cluster made no progress although it should have."""


class Deadlock(SimulationError):
    """Nothing is ready and no timer is set, but the awaited condition does not hold."""


class LimitReached(SimulationError):
    """The simulation exceeded its limit of steps or virtual time, because of a livelock or a run that is too
    long."""


class ConditionTimeout(SimulationError):
    """The condition of ``run_until`` did not become true within its virtual time."""


class UnhandledError(SimulationError):
    """A callback, or a task that was never awaited, raised an error. That error is chained as the cause."""


class SimTask(Task[T]):
    """A task whose hash is its sequence number.

    Sets of tasks are common, for example in ``gather(*tasks)``. The default hash is a memory address, which
    would order such sets differently in each run.
    """

    def __init__(self, number: int, coro: Coroutine[Any, Any, T], **options: Any):
        self._number = number  # Set this first, because Task.__init__ calls __hash__.
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class _SoonHandle(TimerHandle):
    """The handle of a timer that expires immediately. uvloop's equivalent has no ``when``, so calling it
    fails here too."""

    __slots__ = ()

    def when(self) -> float:
        raise AttributeError("uvloop's handle has no attribute 'when' if the timer ends at once")


class SimNode:
    """One run of a simulated process, from its start until it is killed. A restart creates a new one."""

    __slots__ = ("_queue", "_tasks", "alive", "busy", "name", "paused")

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.busy = False
        """True while the node simulates CPU work (see ``SimLoop.spend``), and therefore runs no callbacks."""
        self._queue: deque[Handle] = deque()
        self._tasks: weakref.WeakSet[Task[Any]] = weakref.WeakSet()

    def __repr__(self) -> str:
        state = "dead" if not self.alive else "paused" if self.paused else "alive"
        return f"<SimNode {self.name or 'world'} {state}>"


class _WallClock:
    """The wall clock of one node, in milliseconds: offset + (1 + drift) x elapsed time."""

    __slots__ = ("base_ms", "drift", "since")

    def __init__(self, since: float) -> None:
        self.base_ms = float(WALL_EPOCH_MS)
        self.drift = 0.0
        self.since = since

    def read(self, now: float) -> float:
        return self.base_ms + (now - self.since) * 1000.0 * (1.0 + self.drift)

    def adjust(self, now: float, jump_ms: float, drift: float | None) -> None:
        self.base_ms = self.read(now) + jump_ms
        self.since = now
        if drift is not None:
            self.drift = drift


current_node: ContextVar[SimNode | None] = ContextVar("current_node", default=None)
"""The node whose code is running, or None for the test itself."""


class SimLoop(asyncio.BaseEventLoop):
    """The event loop. Tasks, futures, locks and timeouts of ``asyncio`` work on it unchanged.

    Args:
        seed: determines the order of callbacks between nodes.
        steps_max: how many callbacks may run before LimitReached.
        seconds_max: how much virtual time may pass before LimitReached.

    Attributes:
        steps: callbacks run so far.
        on_kill: called with each SimNode that was killed; the network listens here.
        on_step: called with the SimNode after each of its callbacks; invariants are checked here.
    """

    def __init__(self, seed: int, *, steps_max: int = 20_000_000, seconds_max: float = 30 * 86_400.0) -> None:
        super().__init__()
        self.set_debug(False)
        self.steps = 0
        self.on_kill: list[Callable[[SimNode], None]] = []
        self.on_step: Callable[[SimNode], None] | None = None
        self._random = random.Random(seed)
        self._system_random = random.Random(f"operating system {seed}")
        self._now = START_TIME
        self._steps_max = steps_max
        self._end = START_TIME + seconds_max
        self._thread = threading.get_ident()
        self._trace = crc32(b"%d" % seed)
        self._world = SimNode("")
        self._nodes: dict[str, SimNode] = {}
        self._clocks: dict[str, _WallClock] = {}
        self._runnable: list[SimNode] = []
        self._timers: list[tuple[float, int, TimerHandle, SimNode]] = []
        self._timer_sequence = 0
        self._timers_cancelled = 0
        self._task_sequence = 0
        self._graveyard: list[object] = []
        self._unhandled: list[dict[str, Any]] = []
        self._condition: Callable[[], bool] | None = None
        self._deadline: float | None = None
        self._burying = False
        self._spent = 0.0

    # -- time and traces -------------------------------------------------------------------------------------

    def time(self) -> float:
        return self._now + self._spent

    def wall_ms(self, node: str = "") -> int:
        """Return the wall-clock time of ``node``, in milliseconds since the epoch."""
        clock = self._clocks.get(node)
        return int((clock or _WallClock(START_TIME)).read(self._now))

    def adjust_clock(self, node: str, *, jump_ms: float = 0, drift: float | None = None) -> None:
        """Make the wall clock of ``node`` jump, or change its drift. With ``drift=0.01`` it runs 1 % fast."""
        self._clocks.setdefault(node, _WallClock(START_TIME)).adjust(self._now, jump_ms, drift)

    def set_clock(self, node: str, *, ahead_ms: float = 0) -> None:
        """Set the wall clock of ``node`` to the true time plus ``ahead_ms``, and stop its drift."""
        clock = _WallClock(START_TIME)
        clock.base_ms += ahead_ms
        self._clocks[node] = clock

    def lift_limits(self) -> None:
        """Allow any number of steps and any amount of virtual time."""
        self._steps_max, self._end = sys.maxsize, math.inf

    def leap(self, seconds: float) -> None:
        """Move all clocks forward without running anything, as if every node had been suspended meanwhile.
        The timers that have expired fire when the loop runs again."""
        self._now += seconds

    def spend(self, seconds: float) -> None:
        """Add ``seconds`` of virtual time to the duration of the running callback."""
        self._spent += seconds

    def _rested(self, node: SimNode) -> None:
        node.busy = False
        if node.alive and node._queue and not node.paused:
            self._runnable.append(node)

    @property
    def trace(self) -> int:
        """A running hash of the order and times of all callbacks, and of everything given to :meth:`note`."""
        return self._trace

    def note(self, data: bytes | bytearray | memoryview) -> None:
        """Mix ``data`` into the trace."""
        self._trace = crc32(data, self._trace)

    # -- nodes -----------------------------------------------------------------------------------------------

    def get_node(self, name: str) -> SimNode:
        """Return the live node of that name. If there is none, start one."""
        node = self._nodes.get(name)
        if node is None:
            node = self._nodes[name] = SimNode(name)
        return node

    def running(self) -> list[str]:
        """Return the names of all live nodes that are not paused, in the order in which they were started."""
        return [name for name, node in self._nodes.items() if not node.paused]

    def pending(self) -> dict[str, list[Task[Any] | TimerHandle]]:
        """Return the unfinished tasks and the timers of each live node, by the node's name."""
        found: dict[str, list[Task[Any] | TimerHandle]] = {
            name: [task for task in sorted(node._tasks, key=hash) if not task.done()]
            for name, node in self._nodes.items()
        }
        for _, _, handle, node in self._timers:
            if node is not self._world and not handle.cancelled():
                found[node.name].append(handle)
        return found

    def is_alive(self, name: str) -> bool:
        """Whether a node of that name was started and not killed since."""
        return name in self._nodes

    @contextmanager
    def node(self, name: str) -> Iterator[SimNode]:
        """Run the code in this block as node ``name``, which is started if necessary."""
        node = self.get_node(name)
        token = current_node.set(node)
        try:
            yield node
        finally:
            current_node.reset(token)

    def run_as(self, name: str, coro: Coroutine[Any, Any, T]) -> Task[T]:
        """Start ``coro`` as a task of node ``name``, which is started if necessary."""
        context = copy_context()
        context.run(current_node.set, self.get_node(name))
        return self.create_task(coro, context=context)

    def pause(self, name: str) -> None:
        """Pause the node until ``resume``, like SIGSTOP. Timers that expire meanwhile fire afterwards. Do
        nothing if the node is not alive."""
        node = self._nodes.get(name)
        if node is not None and not node.paused:
            node.paused = True
            if node._queue and not node.busy:
                self._runnable.remove(node)

    def resume(self, name: str) -> None:
        """Resume a paused node, like SIGCONT."""
        node = self._nodes.get(name)
        if node is not None and node.paused:
            node.paused = False
            if node._queue and not node.busy:
                self._runnable.append(node)

    def kill(self, name: str) -> None:
        """Drop the callbacks, timers and tasks of the node, like SIGKILL. Do nothing if it is not alive.

        A node may kill itself. The running callback still runs to its end, and a running task to its next
        await, but nothing that they schedule will run.
        """
        node = self._nodes.pop(name, None)
        if node is None:
            return
        node.alive = False
        self._discard(node)
        for hook in self.on_kill:
            hook(node)

    def abandon(self, handle: object) -> None:
        """Keep a handle that nobody will close, such as an open transaction, until the loop closes.

        The garbage collector would otherwise close it, at a time that the seed does not determine, and in
        whichever node is running then.
        """
        self._graveyard.append(handle)

    def _discard(self, node: SimNode) -> None:
        """Remove the node's pending callbacks, timers and tasks, but keep references to them.

        Garbage-collecting a suspended coroutine runs its ``finally`` blocks, which must not happen in a
        killed process.
        """
        if node._queue and not node.paused and not node.busy:
            self._runnable.remove(node)
        self._graveyard.extend(node._queue)
        node._queue.clear()
        self._graveyard.extend(entry for entry in self._timers if entry[3] is node)
        self._timers = [entry for entry in self._timers if entry[3] is not node]
        heapq.heapify(self._timers)
        for task in list(node._tasks):
            if task.done():
                _set(task, "_log_traceback", False)
            else:
                _set(task, "_log_destroy_pending", False)
                self._graveyard.append(task)

    def _asyncgen_firstiter_hook(self, agen: AsyncGenerator[Any]) -> None:
        """Keep every asynchronous generator until the loop closes. Otherwise the garbage collector decides
        when it is closed, and runs cannot be repeated."""
        super()._asyncgen_firstiter_hook(agen)  # type: ignore[misc]
        self._graveyard.append(agen)

    # -- scheduling ------------------------------------------------------------------------------------------

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Handle:
        handle = Handle(callback, args, self, context)
        self._push(handle, self._owner(context))
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Handle:
        # After the simulation has ended, any thread may garbage-collect its objects. Callbacks from the
        # ``finally`` blocks of its tasks are discarded. A ``__del__`` method gets asyncio's usual error,
        # because a producer would otherwise warn that it still delivers records, and fail an unrelated test.
        if self.is_closed():
            if sys._getframe(1).f_code.co_name == "__del__":
                raise RuntimeError("Event loop is closed")
        elif threading.get_ident() != self._thread:
            self._refuse("a call from another thread")
        return self.call_soon(callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> TimerHandle:
        kind = TimerHandle if when - self._now > _AT_ONCE_S else _SoonHandle
        handle = kind(when, callback, args, self, context)
        node = self._owner(context)
        if not node.alive or self._burying:
            self._graveyard.append(handle)
            return handle
        self._timer_sequence += 1
        heapq.heappush(self._timers, (when, self._timer_sequence, handle, node))
        _set(handle, "_scheduled", True)
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> TimerHandle:
        return self.call_at(self._now + delay, callback, *args, context=context)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> Task[T]:
        if eager_start:
            coro.close()
            raise ValueError("the simulator cannot start a task eagerly")
        if self._burying or self.is_closed():
            coro.close()
            raise RuntimeError("the simulation has ended")
        self._task_sequence += 1
        task_name = f"task-{self._task_sequence}" if name is None else str(name)
        task = SimTask(self._task_sequence, coro, loop=self, name=task_name, context=context)
        owner = self._owner(context)
        owner._tasks.add(task)
        if not owner.alive:  # A node that has killed itself can still create a task, which never starts.
            _set(task, "_log_destroy_pending", False)
            self._graveyard.append(task)
        return task

    def _owner(self, context: Context | None) -> SimNode:
        node = current_node.get() if context is None else context.get(current_node)
        return node or self._world

    def _push(self, handle: Handle, node: SimNode) -> None:
        if not node.alive or self._burying:
            self._graveyard.append(handle)
            return
        queue = node._queue
        if not queue and not node.paused and not node.busy:
            self._runnable.append(node)
        queue.append(handle)

    def _timer_handle_cancelled(self, handle: TimerHandle) -> None:
        self._timers_cancelled += 1
        if self._timers_cancelled > 100 and 2 * self._timers_cancelled > len(self._timers):
            self._timers = [entry for entry in self._timers if not entry[2].cancelled()]
            heapq.heapify(self._timers)
            self._timers_cancelled = 0

    # -- running ---------------------------------------------------------------------------------------------

    def run_forever(self) -> None:
        """Run until ``stop``, as asyncio does. Meanwhile, using a real clock or thread raises an error, and
        the operating system's random bytes come from the seed."""
        with _no_real_time(), _random_bytes_from(self._system_random):
            super().run_forever()

    def run_until(self, condition: Callable[[], bool], timeout: float) -> None:
        """Run until ``condition()`` holds. It is evaluated after every callback.

        Raises:
            ConditionTimeout: it did not hold within ``timeout`` virtual seconds.
            Deadlock: nothing is left to run that could make it true.
        """
        if condition():
            return
        self._run(condition, self._now + timeout)
        if not condition():
            raise ConditionTimeout(
                f"the condition {condition} did not hold within {timeout} s; {self._describe()}"
            )

    def run_for(self, seconds: float) -> None:
        """Run for ``seconds`` of virtual time, even if the loop is idle."""
        self._run(None, self._now + seconds)

    def _run(self, condition: Callable[[], bool] | None, deadline: float) -> None:
        self._condition, self._deadline = condition, deadline
        try:
            self.run_forever()
        finally:
            self._condition = self._deadline = None
        self._raise_unhandled()

    def run_until_complete(self, future: Awaitable[T]) -> T:
        """Run until ``future`` is done and return its result, as asyncio does.

        Raises:
            Deadlock: nothing is left to run that could complete it.
        """
        result = super().run_until_complete(future)
        self._raise_unhandled()
        return result

    def _run_once(self) -> None:
        """Run one callback. asyncio's ``run_forever`` calls this until ``stop``."""
        if not self._runnable and not self._advance():
            return
        count = len(self._runnable)
        at = 0 if count == 1 else int(self._random.random() * count)
        node = self._runnable[at]
        handle = node._queue.popleft()
        if not node._queue:
            self._runnable[at] = self._runnable[-1]
            self._runnable.pop()
        if handle.cancelled():
            return
        self.steps += 1
        self._trace = crc32(node.name.encode(), self._trace)
        handle._run()
        if self.on_step is not None:
            self.on_step(node)
        if self._spent:
            self._keep_busy(node)
        if self._unhandled:
            self._raise_unhandled()
        if self.steps > self._steps_max:
            raise LimitReached(
                f"the simulation exceeded its limit after {self.steps} steps; {self._describe()}"
            )
        if self._condition is not None and self._condition():
            self.stop()

    def _keep_busy(self, node: SimNode) -> None:
        """Block the node until the virtual time that its callback spent has passed."""
        seconds, self._spent = self._spent, 0.0
        if node.alive and node is not self._world:
            if node._queue and not node.paused:
                self._runnable.remove(node)
            node.busy = True
            context = copy_context()
            context.run(current_node.set, self._world)
            self.call_at(self._now + seconds, self._rested, node, context=context)

    def _advance(self) -> bool:
        """Move the clock to the next timer and schedule everything that is due. Return False if the deadline
        comes first or nothing became runnable."""
        timers = self._timers
        while timers and timers[0][2].cancelled():
            _set(heapq.heappop(timers)[2], "_scheduled", False)
            self._timers_cancelled -= 1
        deadline = self._deadline
        if not timers and (deadline is None or self._condition is not None):
            raise Deadlock(f"nothing left to run; {self._describe()}")
        when = timers[0][0] if timers else math.inf
        if deadline is not None and when > deadline:
            self._now = deadline
            self.stop()
            return False
        if when > self._end:
            raise LimitReached(f"the simulation exceeded its limit of virtual time; {self._describe()}")
        if when > self._now:
            self._now = when
            self._trace = crc32(struct.pack(">d", when), self._trace)
        while timers and timers[0][0] <= self._now:
            _, _, handle, node = heapq.heappop(timers)
            _set(handle, "_scheduled", False)
            if handle.cancelled():
                self._timers_cancelled -= 1
            else:
                self._push(handle, node)
        return bool(self._runnable)

    def _describe(self) -> str:
        waiting = [
            f"{node.name or 'world'}:{task.get_name()} {getattr(task.get_coro(), '__qualname__', '?')}"
            for node in (self._world, *self._nodes.values())
            for task in node._tasks
            if not task.done()
        ]
        return f"time {self._now - START_TIME:.6f} s, step {self.steps}, waiting: {sorted(waiting)[:40]}"

    # -- errors and the end ----------------------------------------------------------------------------------

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """Record an unhandled error, which ends the simulation. ``set_exception_handler`` overrides this."""
        if not self.is_closed():
            self._unhandled.append(context)

    def _raise_unhandled(self) -> None:
        if not self._unhandled:
            return
        context, self._unhandled = self._unhandled[0], []
        raise UnhandledError(f"{context.get('message')}; {self._describe()}") from context.get("exception")

    def close(self) -> None:
        """End the simulation. Kill all nodes before closing their coroutines, so that ``finally`` blocks have
        no effect."""
        if self.is_closed():
            return
        for node in (self._world, *self._nodes.values()):
            self._discard(node)
            node.alive = False
        self._nodes.clear()
        super().close()
        self._burying = True
        for item in self._graveyard:
            if isinstance(item, Task):
                _close(item.get_coro())
        self._graveyard.clear()

    def __del__(self) -> None:
        # A test that fails may leave its loop open, and the loop is then collected during another simulation.
        # asyncio warns before it closes a loop, so it never closes it if warnings are errors. The open loop
        # would then queue callbacks on the other simulation's current node, which would never run again.
        if not self.is_running():
            self.close()

    # -- operations that the simulation forbids --------------------------------------------------------------

    def _refuse(self, what: str) -> NoReturn:
        raise RuntimeError(
            f"{what} is not possible in the simulation: go through the Network and Disk runtime"
        )


def _refusal(what: str) -> Callable[..., NoReturn]:
    def refuse(self: SimLoop, *_: object, **__: object) -> NoReturn:
        self._refuse(what)

    return refuse


for _name, _what in (
    ("run_in_executor", "a thread"),
    ("getaddrinfo", "a real network address"),
    ("create_connection", "a real connection"),
    ("create_server", "a real socket"),
    ("create_datagram_endpoint", "a real socket"),
    ("sock_connect", "a real socket"),
    ("add_reader", "a real file descriptor"),
    ("add_writer", "a real file descriptor"),
    ("add_signal_handler", "a signal"),
    ("subprocess_exec", "a real process"),
    ("subprocess_shell", "a real process"),
):
    setattr(SimLoop, _name, _refusal(_what))


_CLOCKS: Final = ("time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "sleep")


@contextmanager
def _no_real_time() -> Iterator[None]:
    """Within the block, raftlog's code in this thread can neither read a real clock nor start a thread."""
    here = threading.get_ident()
    clocks = {name: getattr(time, name) for name in _CLOCKS}
    start = threading.Thread.start

    def refused(name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def clock(*args: Any) -> Any:
            caller = sys._getframe(1).f_globals.get("__name__", "")
            if threading.get_ident() == here and caller.partition(".")[0] == "raftlog":
                raise RuntimeError(f"time.{name} is not possible in the simulation: go through the runtime")
            return real(*args)

        return clock

    def start_refused(thread: threading.Thread) -> None:
        if threading.get_ident() == here:
            raise RuntimeError("a thread is not possible in the simulation: go through the runtime")
        start(thread)

    for name, real in clocks.items():
        setattr(time, name, refused(name, real))
    _set(threading.Thread, "start", start_refused)
    try:
        yield
    finally:
        _set(threading.Thread, "start", start)
        for name, real in clocks.items():
            setattr(time, name, real)


@contextmanager
def _random_bytes_from(source: random.Random) -> Iterator[None]:
    """Within the block, serve this thread's calls of ``os.urandom`` from ``source``. This also covers
    ``uuid.uuid4``, ``secrets`` and ``random.SystemRandom``."""
    here, real = threading.get_ident(), os.urandom

    def urandom(size: int) -> bytes:
        return source.randbytes(size) if threading.get_ident() == here else real(size)

    _set(os, "urandom", urandom)
    _set(random, "_urandom", urandom)  # SystemRandom, and therefore secrets, calls urandom by this name
    try:
        yield
    finally:
        _set(os, "urandom", real)
        _set(random, "_urandom", real)


def _set(target: object, attribute: str, value: object) -> None:
    """Set an attribute that is private, or that the type stubs do not allow to be assigned."""
    setattr(target, attribute, value)


def _close(coro: Any) -> None:
    """Close a coroutine and those that it awaits, innermost first.

    The order matters if an inner coroutine awaits in a ``finally`` block: the outer one would end and leave
    it open.
    """
    for _ in range(CLOSE_ATTEMPTS_MAX):
        innermost = coro
        while iscoroutine(inner := getattr(innermost, "cr_await", None)) and inner.cr_frame is not None:
            innermost = inner
        try:
            innermost.close()
        except BaseException:  # noqa: BLE001 - a dead node's finally blocks may raise anything
            continue
        if innermost is coro:
            return
