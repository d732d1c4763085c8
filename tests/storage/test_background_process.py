"""Work that runs in a child process: its result, its errors, and when the process exits."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftlog.errors import RaftlogError, StorageFull
from raftlog.storage.disk import Disk
from raftlog.storage.real_disk import RealDisk

AUTOGROUP = Path("/proc/self/autogroup")


def own_session() -> bytes:
    """Return the scheduler's autogroup and nice value for this process's session."""
    return AUTOGROUP.read_bytes()


async def describe(disk: Disk, request: bytes) -> bytes:
    """Write the request to a file, and return the id and the nice value of this process."""
    await disk.replace_file("written", request)
    return b"%d %d" % (os.getpid(), os.nice(0))


async def describe_session(disk: Disk, request: bytes) -> bytes:
    return own_session()


async def fail(disk: Disk, request: bytes) -> bytes:
    raise StorageFull("no room", free=7)


async def die(disk: Disk, request: bytes) -> bytes:
    os.kill(os.getpid(), signal.SIGKILL)
    return b""


async def wait_forever(disk: Disk, request: bytes) -> bytes:
    await disk.replace_file("pid", b"%d" % os.getpid())
    await asyncio.Event().wait()
    return b""


async def pid_in(folder: Path) -> int:
    """Wait until the child process has written its id, and return that id."""
    while not (folder / "pid").exists():  # noqa: ASYNC110 - another process makes it
        await asyncio.sleep(0.01)
    return int((folder / "pid").read_text())


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


async def end_of(pid: int) -> None:
    """Wait until the process has ended."""
    while is_running(pid):  # noqa: ASYNC110 - it is no child of this one
        await asyncio.sleep(0.01)


@pytest.mark.slow
def test_work_runs_in_a_lowest_priority_child_process_on_the_same_directory(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        pid, priority = map(int, (await disk.run_in_subprocess(describe, b"x" * 1_000_000)).split())
        assert pid != os.getpid()
        assert priority == 19
        assert await disk.read_file("written") == b"x" * 1_000_000
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.skipif(not AUTOGROUP.exists(), reason="this system shares the processor out between processes")
def test_the_childs_session_has_lower_priority_than_the_brokers(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        answer = await disk.run_in_subprocess(describe_session, b"")
        assert answer.endswith(b" nice 10\n")
        assert answer != own_session(), "the priority of the broker's own session should not change"
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
def test_errors_of_the_child_are_raised_in_the_caller(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        with pytest.raises(StorageFull, match="no room") as full:
            await disk.run_in_subprocess(fail, b"")
        assert full.value.free == 7
        with pytest.raises(
            RaftlogError, match="die: the child process exited without a response: exit status -9"
        ):
            await disk.run_in_subprocess(die, b"")
        await disk.close()

    asyncio.run(main())


def test_the_child_exits_when_its_caller_is_cancelled(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        waiting = asyncio.create_task(disk.run_in_subprocess(wait_forever, b""))
        pid = await pid_in(tmp_path)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        assert not is_running(pid)
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
def test_the_child_exits_with_the_broker(tmp_path: Path) -> None:
    code = (
        "import asyncio, sys\n"
        "from pathlib import Path\n"
        "from raftlog.storage.real_disk import RealDisk\n"
        "from tests.storage.test_background_process import wait_forever\n"
        "asyncio.run(RealDisk(Path(sys.argv[1])).run_in_subprocess(wait_forever, b''))\n"
    )

    with subprocess.Popen([sys.executable, "-c", code, str(tmp_path)]) as broker:
        pid = asyncio.run(pid_in(tmp_path))
        assert is_running(pid)
        broker.kill()
    asyncio.run(end_of(pid))
