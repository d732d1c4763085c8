"""Tests that the I/O thread leaves no asyncio cleanup to run on users' threads."""

import gc
import subprocess
import sys
import traceback
from types import FrameType
from typing import Any

import pytest

from raftlog.client.cluster.io_thread import io_thread
from raftlog.errors import UnknownTopic


@pytest.mark.slow
def test_no_asyncio_callback_runs_on_a_users_thread() -> None:
    """Python swallows exceptions raised in weakref callbacks, so a Ctrl-C at such a moment is lost.

    Three of seventy interrupts were lost this way while a program sent one transaction after another.
    """
    io = io_thread()
    ran: list[str] = []

    def note(frame: FrameType, event: str, _: Any) -> None:
        if event == "call" and "weakref" in frame.f_code.co_filename:
            ran.append(frame.f_code.co_name)

    async def nothing() -> None: ...

    gc.freeze()  # The garbage of earlier tests has callbacks too, which our collection would otherwise run.
    sys.setprofile(note)
    try:
        for _ in range(20):
            io.call(nothing())
        gc.collect()
    finally:
        sys.setprofile(None)
        gc.unfreeze()
    assert ran == []


@pytest.mark.parametrize(("level", "is_shown"), [("info", False), ("debug", True)])
def test_tracebacks_omit_the_frames_of_the_io_thread(
    monkeypatch: pytest.MonkeyPatch, level: str, is_shown: bool
) -> None:
    async def fail() -> None:
        raise UnknownTopic("there is no such topic")

    monkeypatch.setenv("RAFTLOG_LOG_LEVEL", level)
    with pytest.raises(UnknownTopic) as raised:
        io_thread().call(fail())
    names = [frame.name for frame in traceback.extract_tb(raised.value.__traceback__)]
    assert ("fail" in names) == is_shown
    assert len(names) == 3 + is_shown, names


@pytest.mark.slow
def test_io_thread_works_without_the_private_python_function_it_uses() -> None:
    program = """
import asyncio
del asyncio.tasks._unregister_task
from raftlog.client.cluster.io_thread import io_thread
print(io_thread().call(asyncio.sleep(0, "done"), 60.0))
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ran.stdout == "done\n"
