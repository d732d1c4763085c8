"""Delivers the buffered records of a deployed program that SIGTERM would otherwise kill at once.

Every deploy sends that signal. Ray turns it into SystemExit, but only in a program that has connected to Ray
in its main thread. In any other deployed program, the handler of this module takes the place of the signal's
default action:

1. Further sends wait, and queues start no more tasks.
2. Producers deliver what they have buffered.
3. Queues commit the outcomes of their finished tasks, and release the others without using up an attempt.
4. The process dies of SIGTERM.

Nothing is closed, and nothing is raised in the program's code, which could mistake an error for the failure
of a task.
"""

import _thread
import asyncio
import concurrent.futures
import os
import signal
import threading
from contextlib import suppress
from types import FrameType
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from raftlog.client.cluster import ending

RELEASE_S: Final = 3.0
"""How long queues get to release their tasks."""


class Participant(Protocol):
    """The core of a producer or of a queue."""

    def hold(self) -> None:
        """Make the program wait for ever when it next adds or takes work. Safe in a signal handler."""

    async def settle(self) -> None:
        """Finish the work that the end of the process would lose. Runs on the participant's loop."""


type _Participants = WeakKeyDictionary[Participant, asyncio.AbstractEventLoop]

_producers: Final[_Participants] = WeakKeyDictionary()
_queues: Final[_Participants] = WeakKeyDictionary()
_is_enabled = False
_has_arrived = False


def enable() -> None:
    """Handle SIGTERM in this process, unless the program or Ray has a handler, or installs one later."""
    global _is_enabled
    _is_enabled = True
    _install()


def add_producer(producer: Participant, loop: asyncio.AbstractEventLoop) -> None:
    """Let a producer deliver its records before SIGTERM ends the process."""
    _add(_producers, producer, loop)


def add_queue(queue: Participant, loop: asyncio.AbstractEventLoop) -> None:
    """Let a queue release its tasks before SIGTERM ends the process."""
    _add(_queues, queue, loop)


def _add(participants: _Participants, participant: Participant, loop: asyncio.AbstractEventLoop) -> None:
    if not _is_enabled:
        return
    participants[participant] = loop
    if _has_arrived:
        participant.hold()
    else:
        _install()  # A fork, or the removal of another handler, may have restored the default action.


def block_thread() -> None:
    """Block a thread that sends after SIGTERM until the process dies, unless its loop is still delivering."""
    loop = asyncio._get_running_loop()
    if loop is None or loop not in _loops():
        threading.Event().wait()


def _loops() -> list[asyncio.AbstractEventLoop]:
    return [*_producers.copy().values(), *_queues.copy().values()]


def _install() -> None:
    is_main_thread = threading.current_thread() is threading.main_thread()
    if is_main_thread and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle)


def _handle(number: int, frame: FrameType | None) -> None:
    global _has_arrived
    # A newer handler, such as that of ``queue.work``, may call the one that it has replaced. That handler
    # ends the program in its own way, and does not expect this call to kill the process.
    if _has_arrived or signal.getsignal(signal.SIGTERM) is not _handle:
        return
    _has_arrived = True

    for participant in (*_producers.copy(), *_queues.copy()):
        participant.hold()
    if asyncio._get_running_loop() in _loops():
        # The interrupted loop must continue, to deliver its records. ``threading.Thread`` takes locks, which
        # the interrupted code may hold.
        _thread.start_new_thread(_settle_and_die, ())
    else:
        _settle_and_die()


def _settle_and_die() -> None:
    try:
        ending.cancel_rays_abort()
        if not _settle(_producers, ending.PATIENCE_S):
            # A thread that waits in ``send`` may hold the lock of a logging handler, so bypass ``logging``.
            message = (
                f"raftlog: after SIGTERM, some records were not delivered within {ending.PATIENCE_S:g} s\n"
            )
            os.write(2, message.encode())
        _settle(_queues, RELEASE_S)
    finally:
        ending.restore_default_action(signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)


def _settle(participants: _Participants, timeout_s: float) -> bool:
    """Return whether all participants have settled in time."""
    futures = []
    for participant, loop in participants.copy().items():
        if loop.is_running():
            with suppress(RuntimeError):  # The loop has just been closed.
                futures.append(asyncio.run_coroutine_threadsafe(participant.settle(), loop))
    return not concurrent.futures.wait(futures, timeout_s).not_done


def _after_fork_in_child() -> None:
    global _has_arrived
    _has_arrived = False
    _producers.clear()
    _queues.clear()
    # A Python handler cannot run during a long native call, so it would delay the parent's ``terminate()``.
    # The child gets the handler back if it creates a producer.
    if signal.getsignal(signal.SIGTERM) is _handle:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
