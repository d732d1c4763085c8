"""The gate, at which the loops of a deployed program wait until the previous version has stopped.

A *loop* is a call of ``log.process``, ``queue.work`` or ``raftlog.ready``, or an iteration over
``raftlog.stream``. Each loop gets a :class:`GatedLoop` from :func:`join`, which returns None outside a
deployment. A background thread reports the loops to the supervisor, and carries out its instructions.

Child processes and Ray's workers inherit the deployment's variable. If they run a loop, they get a gate of
their own and report separately, because their records must not overlap with another version's either. The
actors of a ``log.process`` pool do not join, since the pool waits for them as one loop.
"""

import asyncio
import atexit
import logging
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import TracebackType
from typing import Final, NamedTuple, TypeAlias

from raftlog.client.cluster import sigterm
from raftlog.client.cluster.ending import cancel_abort_after_sigterm, protect_exit_from_sigterm
from raftlog.client.work.failure_ledger import FailureLedger
from raftlog.client.work.protocol import (
    REPORT_INTERVAL_S,
    VARIABLE,
    GroupGuard,
    Instruction,
    JobIdentity,
    LoopHistory,
    LoopId,
    LoopReport,
    LoopState,
    ProgramReport,
)
from raftlog.model.worker_status import TEXT_CHARS_MAX
from raftlog.util.visible import redact_secrets

log = logging.getLogger("raftlog.client")

_WAIT_POLL_S: Final = 0.02
"""How often a waiting loop checks the gate. Polling lets threads, event loops and signals share one gate."""
_REPORT_GAP_S: Final = 0.05
"""The minimum interval between a deployed program's status reports, however often its state changes."""
_EXIT_S: Final = 10.0
"""If a deployed program's main thread has crashed, other threads may keep the process alive. After this many
seconds, the program counts as failed anyway.
"""
_LAST_REPORT_S: Final = 10.0
"""The longest time by which the last report may delay the end of the process."""

Send: TypeAlias = Callable[[ProgramReport], Instruction | None]
"""Sends a report, and returns None if the supervisor does not respond."""


class Progress(NamedTuple):
    """The counters of a processing loop, as in :class:`~raftlog.client.work.protocol.LoopReport`."""

    succeeded: int = 0
    failed_calls: int = 0
    dead_letters: int = 0
    error: str | None = None
    late: int = 0
    timers_fired: int = 0
    idle_checks: int | None = None
    only_regroups: bool = False
    moving: str = ""

    def plus(self, later: Progress) -> Progress:
        """Return the sum of this loop's counters and those of a later loop."""
        has_processed = bool(self.succeeded or self.timers_fired)
        return Progress(
            succeeded=self.succeeded + later.succeeded,
            failed_calls=self.failed_calls + later.failed_calls,
            dead_letters=self.dead_letters + later.dead_letters,
            error=later.error or self.error,
            late=self.late + later.late,
            timers_fired=self.timers_fired + later.timers_fired,
            idle_checks=later.idle_checks,
            only_regroups=later.only_regroups and (self.only_regroups or not has_processed),
            moving=later.moving,
        )


class GatedLoop:
    """One loop's place at the gate. All methods are thread-safe.

    Args:
        stop: Makes the loop end after its current calls. It is called on the reporting thread.
        progress: Returns the loop's own counters. It is called on the reporting thread.
    """

    def __init__(
        self, gate: Gate, loop_id: LoopId, stop: Callable[[], object], progress: Callable[[], Progress]
    ) -> None:
        self.id: Final = loop_id
        self.state: LoopState = "loading"
        self.was_stopped = False
        """Whether the supervisor has stopped the loop."""
        self.warnings: tuple[str, ...] = ()
        """Warnings for the user of ``raftlog deploy``. See :attr:`LoopReport.warnings`."""
        self.is_ordered = False
        """See :attr:`LoopReport.is_ordered`."""
        self.failures: Final = FailureLedger(gate.clock)
        self.history = b""
        """What the loop passes on to a replacement. The loop sets this before it ends."""
        self._broken_at_successes: int | None = None
        """The loop's count of successes when it asked for a new process, or None if it has not asked."""
        self._gate = gate
        self._stop = stop
        self._progress = progress
        self._since = gate.clock()
        self._error: str | None = None
        self._is_retrieved = False
        self._is_finished = False

    def _enter(self, state: LoopState) -> None:
        now = self._gate.clock()
        self.state = state
        self._since = now
        self._gate.note_change()

    def try_to_pass(self) -> bool:
        """Note that the loop is ready, and return whether it may take records."""
        with self._gate.lock:
            if self.state == "loading":
                self._enter("at_gate")
            if self.state == "at_gate" and self._gate.is_open and not self._gate.guard.replaced_by(self.id):
                self._enter("running")
            return self.state in ("running", "stopping")

    def wait(self, is_stopped: Callable[[], bool]) -> None:
        """Block until the gate opens, or until the program itself has stopped the loop."""
        while not (is_stopped() or self.try_to_pass()):
            time.sleep(_WAIT_POLL_S)

    async def wait_async(self, is_stopped: Callable[[], bool]) -> None:
        """Wait like :meth:`wait`, without blocking the event loop."""
        while not (is_stopped() or self.try_to_pass()):  # noqa: ASYNC110  see _WAIT_POLL_S
            await asyncio.sleep(_WAIT_POLL_S)

    def take_history(self) -> tuple[bytes, float] | None:
        """Return the history of the loop that this one replaces and its age in seconds, or None."""
        with self._gate.lock:
            history, ended_at = self._gate.histories.pop(self.id, (b"", 0.0))
        return (history, self._gate.clock() - ended_at) if history else None

    def ask_for_new_process(self, problem: str) -> None:
        """Ask the supervisor to replace the program's process. A later success withdraws the request.

        The loop keeps retrying meanwhile. The supervisor stops it together with the program's other loops,
        as in a deploy, so the program sees no error.
        """
        log.warning("group %s: the program needs a new process, because %s", self.id.group, problem)
        self._broken_at_successes = self._progress().succeeded
        self._gate.note_change()

    def end(self, error: BaseException | None = None, *, is_finished: bool = True) -> None:
        """Record that the processing loop has ended. If ``error`` is given, the loop counts as failed.

        Args:
            is_finished: Whether the loop has reached the end of its input, or the program has stopped it.
        """
        with self._gate.lock:
            if self.state not in ("ended", "failed"):
                self._error = None if error is None else describe_error(error)
                self._is_finished = is_finished and error is None
                last = self._progress()
                # The two callbacks hold references to the processing loop that has just ended. Replace them,
                # so that the loop can be garbage-collected.
                self._progress = lambda: last
                self._stop = lambda: None
                self._enter("ended" if error is None else "failed")

    @contextmanager
    def ending(self, *, is_retrieved: bool) -> Iterator[None]:
        """End the loop together with the block.

        Args:
            is_retrieved: Whether an error of the block reaches the program directly.
        """
        try:
            yield
        except Exception as error:
            self.end(error)
            if is_retrieved:
                self.note_retrieved()
            raise
        finally:
            self.end()

    def note_retrieved(self) -> None:
        """Record that the user's program has received the failed loop's exception, and so may recreate the
        loop.
        """
        with self._gate.lock:
            if self.state == "failed" and not self._is_retrieved:
                self._is_retrieved = True
                self._enter("failed")

    def end_with_this_thread(self) -> None:
        """Tie the processing loop to the calling thread, which runs the loop's body.

        If the thread dies of an exception, the loop is reported as failed.
        """
        self._gate.loop_of_thread[threading.current_thread()] = self

    def stop_with(self, stop: Callable[[], object]) -> None:
        """Replace the callback that stops this loop. A pipeline does this to stop its stages in order."""
        with self._gate.lock:
            if self.state not in ("ended", "failed"):
                self._stop = stop

    def exit_if_stopped(self) -> None:
        """Raise SystemExit if the supervisor has stopped the loop.

        A loop with ``until=`` calls this before it returns. The code after such a loop would otherwise assume
        that all records have been processed.
        """
        if self.was_stopped:
            raise SystemExit(0)

    def _stop_if_running(self) -> None:
        with self._gate.lock:
            if self.state != "running":
                return
            self.was_stopped = True
            self._enter("stopping")
        self._stop()

    def _report(self, state: LoopState, progress: Progress, now: float) -> LoopReport:
        return LoopReport(
            self.id,
            state,
            now - self._since,
            **progress._asdict(),
            is_retrieved=state != "ended" and self._is_retrieved,
            is_finished=state != "ended" or self._is_finished,
            warnings=tuple(map(_wire_text, self.warnings)),
            is_ordered=self.is_ordered,
            failures=self.failures.calls(has_succeeded=progress.succeeded > 0),
            needs_new_process=state == "running" and self._broken_at_successes == progress.succeeded,
            history=self.history if self.was_stopped else b"",
        )

    def _current_progress(self) -> Progress:
        progress = self._progress()
        error = self._error or progress.error
        return progress._replace(error=None if error is None else _wire_text(error))


class Gate:
    """The gate of one process, and the loops that have joined it."""

    def __init__(self, job: JobIdentity, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock: Final = clock
        self.lock: Final = threading.RLock()
        """The lock is reentrant, because the garbage collector may end a stream at any point."""
        self.is_open = False
        self.guard = GroupGuard()
        self.histories: dict[LoopId, tuple[bytes, float]] = {}
        """The history of each loop of the process that this one replaces, and when that loop has ended."""
        self.error: str | None = None
        """The uncaught exception with which the process is ending."""
        self.has_changed = True
        """Whether the program's state has changed since its latest report to the deployment supervisor."""
        self.wakeups: Final[queue.SimpleQueue[None]] = queue.SimpleQueue()
        """Putting an item here wakes the thread that reports to the supervisor. Unlike ``Event.set``,
        ``SimpleQueue.put`` is safe to call during garbage collection.
        """
        self.loop_of_thread: Final[weakref.WeakKeyDictionary[threading.Thread, GatedLoop]] = (
            weakref.WeakKeyDictionary()
        )

        self._crashed_at: float | None = None
        self._job = job
        self._process = f"{os.getpid()}-{os.urandom(4).hex()}"
        self._is_closed_for_good = False
        self._loops: list[GatedLoop] = []
        self._ended_loops: dict[LoopId, tuple[Progress, GatedLoop]] = {}
        """Maps each loop id to (the summed counters of its ended processing loops, the loop that ended last).
        The other ended loops are not kept, because a program may create any number of them.
        """

    def note_change(self) -> None:
        """Wake the reporting thread, so that it reports a change of state to the deployment supervisor at
        once.
        """
        if not self.has_changed:
            self.has_changed = True
            self.wakeups.put(None)

    def note_death(self, thread: threading.Thread, error: BaseException) -> None:
        """Record that a thread has died of an uncaught exception."""
        with self.lock:
            if thread is threading.main_thread():
                description = describe_error(error)
                now = self.clock()
                self.error = description
                self._crashed_at = now
                self.note_change()
            elif (loop := self.loop_of_thread.pop(thread, None)) is not None:
                # The thread of a processing loop has crashed. The loop may already count as ended normally,
                # so the error cannot be attached to it. Instead, report the error through a placeholder loop
                # with the same id. Skip that if the program already has another live loop with this id.
                loop.end(is_finished=False)
                live = [other.id for other in self._loops if other.state not in ("ended", "failed")]
                if loop.id not in live:
                    dead = self.join(loop.id, lambda: None, Progress)
                    dead.end(error)
                    dead.note_retrieved()

    def join(
        self, loop_id: LoopId, stop: Callable[[], object], progress: Callable[[], Progress]
    ) -> GatedLoop:
        """Add a loop. See :class:`GatedLoop`."""
        loop = GatedLoop(self, loop_id, stop, progress)
        with self.lock:
            for earlier in self._loops:
                if earlier.id == loop_id and earlier.state == "failed" and earlier._is_retrieved:
                    # An earlier processing loop with the same id has failed, and the program has received the
                    # error and is now recreating the loop. Stop reporting the earlier failure to the
                    # supervisor.
                    earlier._enter("ended")
            self._loops.append(loop)
            self.note_change()
        return loop

    def report(self) -> ProgramReport:
        """Return the state of the process."""
        with self.lock:
            self.has_changed = False
            now = self.clock()

            reports = self._report_active_loops(now)

            ended = [last._report("ended", sums, now) for sums, last in self._ended_loops.values()]
            # The program has crashed, but other threads keep the process alive. Report that as a failed loop.
            if self._crashed_at is not None and (dead_s := now - self._crashed_at) >= _EXIT_S:
                reports.append(LoopReport(LoopId("own"), "failed", dead_s, error=self.error))
            # The report is final once the supervisor has told the program to stop, and none of its loops is
            # still at work.
            is_working = any(report.state in ("running", "stopping") for report in reports)
            is_final = self._is_closed_for_good and not is_working
        return ProgramReport(
            self._job, loops=(*ended, *reports), error=self.error, process=self._process, is_final=is_final
        )

    def _report_active_loops(self, now: float) -> list[LoopReport]:
        """Report the loops that have not ended. Remove the others, and add their counters to
        ``_ended_loops``.
        """
        reports = []
        for loop in list(self._loops):
            state = loop.state
            progress = loop._current_progress()
            if state == "ended":
                self._loops.remove(loop)
                earlier, _ = self._ended_loops.get(loop.id, (Progress(), None))
                self._ended_loops[loop.id] = earlier.plus(progress), loop
            else:
                reports.append(loop._report(state, progress, now))
        return reports

    def obey(self, instruction: Instruction) -> None:
        """Open the gate, or close it for good and stop the loops that have passed it."""
        with self.lock:
            self._is_closed_for_good |= instruction.action == "stop"
            if instruction.action == "run":
                self.guard = instruction.guard or GroupGuard()
                if not self.is_open:
                    self._keep(instruction.histories)
            self.is_open = (self.is_open or instruction.action == "run") and not self._is_closed_for_good
            to_stop = list(self._loops) if self._is_closed_for_good else []
        for loop in to_stop:
            loop._stop_if_running()

    def _keep(self, histories: tuple[LoopHistory, ...]) -> None:
        self.histories = {history.id: (history.value, self.clock() - history.age_s) for history in histories}


class Reporter:
    """Decides when a gate's report is due, sends it, and passes the instruction to the gate."""

    def __init__(self, gate: Gate, send: Send) -> None:
        self._gate = gate
        self._send = send
        self._due = gate.clock()
        self._is_last = False
        self.has_finished: Final = threading.Event()

    def step(self) -> None:
        """Send a report if one is due, or if something has changed that the supervisor is waiting for."""
        is_last = self._is_last  # read first, so that the report includes everything before ``finish``
        if is_last or self._gate.has_changed or self._gate.clock() >= self._due:
            instruction = self._send(self._gate.report()) or Instruction("wait", REPORT_INTERVAL_S)
            self._due = self._gate.clock() + instruction.report_in_s
            self._gate.obey(instruction)
        if is_last:
            self.has_finished.set()

    def wait_for_step(self) -> None:
        """Block until the next status report to the deployment supervisor may be due."""
        with suppress(queue.Empty):
            self._gate.wakeups.get(timeout=max(self._due - self._gate.clock(), 0.0))

    def finish(self, timeout: float) -> None:
        """End all loops in the report, and wait until another thread has sent it with :meth:`step`."""
        for loop in list(self._gate._loops):
            loop.end(is_finished=False)
        self._is_last = True
        self._gate.wakeups.put(None)
        self.has_finished.wait(timeout)


def describe_error(error: BaseException) -> str:
    """Return an exception's type and message, such as "FileNotFoundError: weights.bin"."""
    # Ray wraps an actor's exception into one whose message is the whole traceback.
    while type(error).__name__.startswith("RayTaskError"):
        cause = getattr(error, "cause", None)
        if not isinstance(cause, BaseException):
            break
        error = cause

    name = type(error).__name__
    try:
        return _wire_text(f"{name}: {error}".removesuffix(": "))
    except Exception:  # noqa: BLE001  str() of a user's exception may raise
        return name


def _wire_text(text: str) -> str:
    return redact_secrets(text)[:TEXT_CHARS_MAX].encode(errors="backslashreplace").decode()


# -- the gate of this process --------------------------------------------------------------------------------

_lock = threading.Lock()
_current: tuple[Gate, Reporter] | None = None
_is_forked = False


def is_deployed() -> bool:
    """Return whether this process belongs to a deployed program."""
    return bool(os.environ.get(VARIABLE))


def join(loop_id: LoopId, stop: Callable[[], object], progress: Callable[[], Progress]) -> GatedLoop | None:
    """Add a loop to the gate of this process, or return None outside a deployment. See :class:`GatedLoop`."""
    if not is_deployed():
        return None
    gate, _ = _started()
    return gate.join(loop_id, stop, progress)


def ready() -> None:
    """Wait at the gate. See :func:`raftlog.ready`."""
    if is_deployed():
        gate, _ = _started()
        with gate.lock:  # a program may call this in every iteration
            loop = next((joined for joined in gate._loops if joined.id.kind == "own"), None)
            loop = loop or gate.join(LoopId("own"), lambda: None, Progress)
        loop.wait(lambda: False)


def _started() -> tuple[Gate, Reporter]:
    global _current
    with _lock:
        if _current is None:
            job = JobIdentity.decode(os.environ[VARIABLE])
            gate = Gate(job)
            reporter = Reporter(gate, _connect(job))
            _current = gate, reporter
            threading.Thread(
                target=_keep_reporting, args=(reporter,), name="raftlog-gate", daemon=True
            ).start()
            atexit.register(report_exit)
        return _current


def _connect(job: JobIdentity) -> Send:
    from raftlog.deployment.on_ray.program_link import SupervisorLink

    return SupervisorLink(job.cluster, may_use_own_ray=not _is_forked).send


def _keep_reporting(reporter: Reporter) -> None:
    is_stopping = False
    while not reporter.has_finished.is_set():
        try:
            reporter.step()
        except Exception:  # without this thread, the gate would never open and the loops would never stop
            log.exception("cannot report to the deployment supervisor")
            time.sleep(REPORT_INTERVAL_S)

        if not is_stopping and _was_told_to_stop():
            is_stopping = True
            cancel_abort_after_sigterm()

        time.sleep(_REPORT_GAP_S)
        reporter.wait_for_step()


def report_exit() -> None:
    """Send the last report of a process that is ending. The reporting thread sends it, to limit the wait."""
    if _current is not None:
        _, reporter = _current
        reporter.finish(_LAST_REPORT_S)


def watch_program() -> None:
    """Install hooks that report this process's uncaught exceptions to the deployment supervisor, and that let
    the process exit cleanly when the supervisor stops it.

    The supervisor cannot rely on the exit status, because other threads may keep the process alive after a
    crash. In a deployed program, ``import raftlog`` calls this function, so that errors before the first
    processing loop are reported too.
    """
    former_hook = sys.excepthook
    former_thread_hook = threading.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        former_hook(kind, error, trace)
        with suppress(Exception):  # a second traceback would hide the program's own
            gate, _ = _started()
            gate.note_death(threading.main_thread(), error)

    def thread_hook(death: threading.ExceptHookArgs) -> None:
        former_thread_hook(death)
        if _current is not None and death.thread is not None and isinstance(death.exc_value, Exception):
            gate, _ = _current
            gate.note_death(death.thread, death.exc_value)

    sys.excepthook = hook
    threading.excepthook = thread_hook
    # The job gets SIGTERM as soon as its loops have stopped, which is just when most programs are exiting.
    # Ray kills the job's processes 30 seconds later. A SIGTERM at any other time has no such limit, as when
    # a program terminates its child process, so it must still interrupt the exit.
    protect_exit_from_sigterm(_was_told_to_stop)
    sigterm.enable()


def _was_told_to_stop() -> bool:
    if _current is None:
        return False
    gate, _ = _current
    return gate._is_closed_for_good


def _after_fork_in_child() -> None:
    global _lock, _current, _is_forked
    _lock = threading.Lock()
    _current = None
    _is_forked = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
