"""The I/O thread: one daemon thread per process, with its own uvloop event loop, for all blocking handles.

The thread starts when the first handle needs it. A forked child does not inherit the thread, and starts its
own when needed. The child never frees the inherited loop: parent and child share one epoll instance, so
freeing it would unregister sockets that the parent is still waiting on.
"""

import _thread
import asyncio
import atexit
import concurrent.futures.thread  # noqa: F401  at the end of the process it cannot be imported any more
import contextlib
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Final, Generic, TypeVar

from raftlog.client.cluster import ending
from raftlog.client.cluster.inbox import wait_within
from raftlog.client.cluster.user_calls import note_call
from raftlog.errors import Closed, ConfigError, RaftlogError, UseAfterFork

log = logging.getLogger("raftlog.client")

T = TypeVar("T")

_JOIN_S: Final = 2.0


class CallTimeout(TimeoutError):
    """The caller has stopped waiting for a coroutine. A timeout inside the coroutine has another type."""


class IoThread:
    """An event loop that runs on its own thread."""

    def __init__(self) -> None:
        check_threads()
        self.pid = os.getpid()
        self.loop = _new_loop()
        self.loop.set_task_factory(_new_task)
        self._thread = threading.Thread(target=self._run, name="raftlog-io", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        try:
            while not self._run_until_exit():
                pass
        finally:
            self.loop.close()

    def _run_until_exit(self) -> bool:
        """Run the loop, and return True once it has been stopped.

        Return False if a user's callback raised SystemExit or KeyboardInterrupt. The loop is then restarted,
        because other handles depend on this thread.
        """
        try:
            self.loop.run_forever()
        except (KeyboardInterrupt, SystemExit) as error:
            log.error("a callback on raftlog's I/O thread raised %r", error, exc_info=error)
            return False
        return True

    def call(
        self,
        work: Coroutine[Any, Any, T],
        timeout: float | None = None,
        *,
        survives_interrupt: bool = False,
        extend: Callable[[], float] | None = None,
    ) -> T:
        """Run a coroutine on the loop and block until it is done.

        The calling thread may be interrupted at any point, by Ctrl-C, ``ray.cancel`` or a signal handler that
        raises. It therefore holds no lock that the loop needs. The coroutine changes only state that belongs
        to the loop, so the next call finds that state consistent.

        Args:
            work: The coroutine.
            timeout: The timeout in seconds.
            survives_interrupt: Whether the coroutine continues if the caller is interrupted. By default it is
                cancelled.
            extend: Called whenever the timeout expires. It returns how many more seconds to wait, or 0.

        Raises:
            UseAfterFork: The thread belongs to the parent process, and does not run in this one.
            CallTimeout: The coroutine did not finish within ``timeout`` seconds, and was cancelled.
            RuntimeError: The caller is running on the I/O thread, and would deadlock.
        """
        if self.pid != os.getpid():
            work.close()
            raise UseAfterFork(f"this handle belongs to process {self.pid}, from which this one was forked")
        if self.is_current():
            work.close()
            raise RuntimeError(
                "a callback on raftlog's I/O thread may not block: make this blocking call from another "
                "thread"
            )
        if self.loop.is_closed():
            work.close()
            raise Closed("raftlog's I/O thread has stopped, because the process is ending")

        note_call()
        running = _Call(work)
        try:
            self.loop.call_soon_threadsafe(running.start)
            if wait_within(running.ended.acquire, timeout):
                return running.result()
            while extend is not None and (more_s := extend()) > 0:
                if wait_within(running.ended.acquire, more_s):
                    return running.result()
        except BaseException:  # such as Ctrl-C; re-raised below
            # If the interrupt came before ``start`` was scheduled, the coroutine will never run. It is then
            # closed, even with ``survives_interrupt``.
            self.call_soon(running.discard_if_not_started if survives_interrupt else running.cancel)
            raise

        self.call_soon(running.cancel)
        raise CallTimeout

    def is_current(self) -> bool:
        """Return whether the caller is running on the I/O thread, and therefore must not block on it."""
        return threading.current_thread() is self._thread

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback on the loop. Do nothing if the loop has ended."""
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(callback, *args)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a coroutine on the loop, and do not wait for it."""
        try:
            asyncio.run_coroutine_threadsafe(work, self.loop)
        except RuntimeError:  # the loop has ended
            work.close()

    async def cancel_tasks(self) -> None:
        """Cancel everything that still runs on the loop, at the end of the process."""
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def freeze(self) -> None:
        """Block the thread forever, without closing anything that other threads may still be using."""
        is_frozen = threading.Event()

        def block() -> None:
            is_frozen.set()
            threading.Event().wait()

        if self._thread.is_alive():
            self.call_soon(block)
            is_frozen.wait(_JOIN_S)

    def stop(self) -> None:
        """End the loop and its thread."""
        self.call_soon(self.loop.stop)
        self._thread.join(_JOIN_S)


def check_threads() -> None:
    """Fail if gevent or eventlet has replaced threads with greenlets.

    Greenlets share one OS thread, and the event loop would never yield to the others.

    Raises:
        ConfigError: Threads have been monkey-patched.
    """
    # Check on every call, because _thread may have been patched after this module was imported.
    patched_by = _thread.start_new_thread.__module__.partition(".")[0]
    if patched_by == "_thread":
        return

    patch_functions = {"gevent": "gevent.monkey.patch_all", "eventlet": "eventlet.monkey_patch"}
    patch = patch_functions.get(patched_by, "patch")
    raise ConfigError(
        f"{patched_by} has replaced this process's threads, but raftlog needs a real thread for its I/O",
        hint=f"leave threads unpatched with {patch}(thread=False), or use raftlog in a separate process",
    )


class _Call(Generic[T]):
    """A coroutine whose result a thread is waiting for.

    This class replaces ``concurrent.futures.Future``, which has a lock that both threads take. If a signal
    handler ran while its thread held that lock, and then waited for the loop, it would deadlock.
    """

    __slots__ = ("_task", "_work", "ended")

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self._work = work
        self._task: asyncio.Task[T] | None = None
        self.ended = threading.Lock()
        """A lock that is released when the coroutine has finished."""
        self.ended.acquire()

    def start(self) -> None:
        """Start the coroutine. Runs on the loop."""
        self._task = asyncio.get_running_loop().create_task(self._work)
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # so that asyncio does not log it as never retrieved
        self.ended.release()

    def discard_if_not_started(self) -> None:
        """Handle a caller that has stopped waiting. Runs on the event loop.

        A coroutine that has not started yet is discarded. One that has started keeps running.
        """
        if self._task is None:
            self._work.close()

    def cancel(self) -> None:
        """Cancel the coroutine. Runs on the loop."""
        self.discard_if_not_started()
        if self._task is not None:
            self._task.cancel()

    def result(self) -> T:
        """Return the finished coroutine's result, or raise its error.

        The I/O thread's part of a RaftlogError's traceback is removed, because the message is enough for
        users. Set RAFTLOG_LOG_LEVEL to "debug" to keep it.
        """
        assert self._task is not None, "a call that has finished must have been started"
        try:
            return self._task.result()
        except RaftlogError as error:
            if os.environ.get("RAFTLOG_LOG_LEVEL", "").lower() == "debug":
                raise
            raise error.with_traceback(None)  # noqa: B904 - it is the same one
        except asyncio.CancelledError as error:
            raise Closed(
                "the call was cancelled, because its producer, consumer or Log was closed"
            ) from error


_threads: dict[int, IoThread] = {}
"""Holds this process's I/O thread, if it has one. The key is the process id, so that a forked child does not
use its parent's thread.
"""
_inherited_threads: list[IoThread] = []
"""The I/O threads inherited from parent processes. They are never freed, because freeing their loops would
unregister the parent's sockets from the shared epoll instance.
"""


def io_thread() -> IoThread:
    """Return this process's I/O thread; start it if necessary."""
    pid = os.getpid()
    present = _threads.get(pid)
    if present is not None:
        return present

    created = IoThread()
    try:
        present = _threads.setdefault(pid, created)  # no lock, because a signal handler may run this too
    finally:
        if present is not created:
            created.stop()
    return present


def _new_loop() -> asyncio.AbstractEventLoop:
    try:
        import uvloop
    except ImportError:  # Windows
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


_forget_task: Callable[[asyncio.Task[Any]], object] = getattr(
    asyncio.tasks, "_unregister_task", lambda _: None
)
"""asyncio's private function that removes a task from its task registry.

A future Python release may drop the function. Everything would still work, except that a Ctrl-C would
occasionally be lost.
"""


def _new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task[Any]:
    """Create a task that is removed from asyncio's registry on the loop, as soon as it finishes.

    By default a weakref callback removes the task when it is freed. That can happen on a user's thread, and
    Python swallows a Ctrl-C that arrives during such a callback.
    """
    task = asyncio.Task(work, loop=loop, **options)
    task.add_done_callback(_forget_task)
    return task


class _FreezeAfterExitFunctions:
    """Freezes the I/O thread between the last ``atexit`` function and the interpreter's teardown.

    uvloop waits for events in C code. If a timer or a socket woke it after the teardown, it would call into
    an interpreter that no longer exists, and the process would crash with SIGSEGV.

    raftlog's own ``atexit`` function cannot stop the thread, because ``atexit`` functions that run later may
    still send records. Instead, an instance of this class is registered as the argument of an ``atexit``
    function. Python releases such arguments after all the functions have run, so ``__del__`` runs at the
    right moment.
    """

    def __del__(self) -> None:
        if ending.has_begun and (thread := _threads.get(os.getpid())) is not None:
            thread.freeze()


atexit.register(lambda _: None, _FreezeAfterExitFunctions())


def _after_fork_in_child() -> None:
    _inherited_threads.extend(_threads.values())
    _threads.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
