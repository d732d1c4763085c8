"""Lets a test advance the monotonic clock of other processes. Import this before raftlog."""

import mmap
import os
import sys
import time

with open(os.environ["OUTAGE_FOLDER"] + "/clock", "r+b") as _file:
    _ahead_s = memoryview(mmap.mmap(_file.fileno(), 8)).cast("d")
_monotonic = time.monotonic
time.monotonic = lambda: _monotonic() + _ahead_s[0]

if "raftlog.client" in sys.modules:
    raise ImportError("raftlog's client has already bound the real clock")

import asyncio  # noqa: E402

from raftlog.client.cluster import io_thread  # noqa: E402

io_thread._new_loop = asyncio.SelectorEventLoop  # uvloop reads the clock in C.
