"""Runs long disk work in a child process, so that it does not slow down the broker's event loop.

The broker sends the request through the child's standard input, and keeps that pipe open. The child exits
when the pipe closes, so it never outlives the broker, however the broker ends. The response comes back
through the child's standard output.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec

from raftlog.errors import RaftlogError
from raftlog.storage.disk import Disk
from raftlog.util.shielding import shield
from raftlog.util.wire_errors import from_wire, to_wire

_LENGTH_BYTES: Final = 8
_LOWEST_PRIORITY: Final = 19
_SESSION_PRIORITY: Final = 10
"""The nice value for the child's session, which gives it about a tenth of the normal CPU share."""
_AUTOGROUP: Final = Path("/proc/self/autogroup")
_AUTOGROUP_PAUSE_S: Final = 0.1


class _Response(msgspec.Struct, array_like=True):
    result: bytes = b""
    error: tuple[str, str, dict[str, object]] | None = None


Work: TypeAlias = Callable[[Disk, bytes], Awaitable[bytes]]


async def run_in_process(open_disk: Callable[[Path], Disk], root: Path, work: Work, request: bytes) -> bytes:
    """Implement ``Disk.run_in_subprocess`` with a child process. The child imports both callables by name, so
    they must be defined at module level.

    Args:
        open_disk: Opens the directory ``root`` in the child process.
    """
    loop = asyncio.get_running_loop()
    output: asyncio.Future[bytes] = loop.create_future()
    child = _ChildProcess([str(root), _name(open_disk), _name(work)], request)

    def serve() -> None:
        response = child.run()
        with contextlib.suppress(RuntimeError):  # The event loop has been closed in the meantime.
            loop.call_soon_threadsafe(_settle, output, response)

    # Use a daemon thread and not a pool, because Python waits for pool threads when it exits.
    threading.Thread(target=serve, name="raftlog-background-process", daemon=True).start()
    try:
        data = await shield(output)
    except asyncio.CancelledError:
        child.kill()
        await output  # Wait for the child to exit, because it may write files until then.
        raise

    if child.problem:
        raise RaftlogError(
            f"{work.__qualname__}: the child process exited without a response: {child.problem}"
        )
    response = msgspec.msgpack.decode(data, type=_Response)
    if response.error is not None:
        raise from_wire(*response.error)
    return response.result


def _name(function: Callable[..., object]) -> str:
    return f"{function.__module__}:{function.__qualname__}"


def _import_by_name(name: str) -> Any:
    module, function = name.split(":")
    return getattr(import_module(module), function)


def _settle(future: asyncio.Future[bytes], data: bytes) -> None:
    if not future.done():
        future.set_result(data)


class _ChildProcess:
    """One child process, which a single thread starts and communicates with.

    Attributes:
        problem: The reason why there is no response, or an empty string if there is one.
    """

    def __init__(self, arguments: list[str], request: bytes) -> None:
        self.problem = "it was not started"
        self._arguments = arguments
        self._request = request
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._is_killed = False

    def run(self) -> bytes:
        """Start the child process, wait for it to exit, and return its standard output."""
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(os.path.abspath(path) for path in sys.path),
            "PYTHONHASHSEED": "random",  # Hashes of record keys must not be predictable.
        }

        # The lock keeps :meth:`kill` from missing a process that is just being started.
        with self._lock:
            if self._is_killed:
                return b""
            try:
                self._process = process = subprocess.Popen(
                    [sys.executable, "-P", "-m", __name__, *self._arguments],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    env=environment,
                    start_new_session=True,  # Keep Ctrl-C from reaching the child.
                )
            except OSError as error:
                self.problem = str(error)
                return b""
        assert process.stdin is not None
        assert process.stdout is not None

        data = b""
        # Standard input stays open until the response has been read, because the child exits when it closes.
        with process, contextlib.suppress(BrokenPipeError):
            process.stdin.write(len(self._request).to_bytes(_LENGTH_BYTES, "big") + self._request)
            process.stdin.flush()
            data = process.stdout.read()
        self.problem = f"exit status {process.returncode}" if process.returncode else ""
        return data

    def kill(self) -> None:
        """Kill the child process, or prevent it from starting."""
        with self._lock:
            self._is_killed = True
            if self._process is not None:
                self._process.kill()


# -- in the process ------------------------------------------------------------------------------------------


def main() -> None:
    """Serve one request in the child process."""
    _lower_priority()
    root, open_disk, work = sys.argv[1:]
    size = int.from_bytes(sys.stdin.buffer.read(_LENGTH_BYTES), "big")
    request = sys.stdin.buffer.read(size)
    threading.Thread(target=_exit_when_stdin_closes, daemon=True).start()
    response = asyncio.run(_serve(_import_by_name(open_disk)(Path(root)), _import_by_name(work), request))
    sys.stdout.buffer.write(msgspec.msgpack.encode(response))
    sys.stdout.buffer.flush()


def _lower_priority() -> None:
    """Lower this process's priority, so that the broker gets the CPU when it needs it.

    Linux may first divide the CPU between sessions, regardless of the priorities of their processes
    (sched(7), "The autogroup feature"). This process has its own session, which would get the same share as
    the broker's, so the session's priority is lowered too. It is not set to the lowest value, because the
    work might then never finish while other programs keep all CPUs busy.
    """
    os.nice(_LOWEST_PRIORITY)
    while True:
        try:
            _AUTOGROUP.write_text(str(_SESSION_PRIORITY))
        except BlockingIOError:  # Linux allows only ten changes of a session's priority per second.
            time.sleep(_AUTOGROUP_PAUSE_S)
        except OSError:
            return  # This system has no autogroups, or does not let a container use them.
        else:
            return


def _exit_when_stdin_closes() -> None:
    while os.read(sys.stdin.fileno(), 1):  # Bypass sys.stdin, which Python locks when it exits.
        pass
    os._exit(1)


async def _serve(disk: Disk, work: Work, request: bytes) -> _Response:
    try:
        return _Response(await work(disk, request))
    except RaftlogError as error:
        return _Response(error=to_wire(error))
    finally:
        await disk.close()


if __name__ == "__main__":
    main()
