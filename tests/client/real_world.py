"""A fake cluster on real sockets, for blocking clients."""

import asyncio
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable
from typing import Any

from waiting import PATIENCE_S

import raftlog
from raftlog.net.network import real_runtime
from tests.client.fake_cluster import TOPIC, FakeCluster

__all__ = ["TOPIC", "RealWorld", "run_python", "wait_until"]


class RealWorld:
    """A fake cluster that runs on its own thread and listens on the loopback interface."""

    def __init__(self) -> None:
        self.cluster = FakeCluster(2, uuid.uuid4().hex)
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()
        self.bootstrap = self.call(self.cluster.start(lambda _: real_runtime(), lambda _: ("127.0.0.1", 0)))
        self.log = raftlog.Log(self.bootstrap)

    def call(self, work: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(PATIENCE_S)

    def do(self, step: Callable[..., Any], *args: Any) -> Any:
        """Run a function on the brokers' thread."""

        async def run() -> Any:
            return step(*args)

        return self.call(run())

    def close(self) -> None:
        self.log.close()
        for broker in self.cluster.brokers.values():
            self.call(broker.stop())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(PATIENCE_S)
        self.loop.close()


def wait_until(condition: Callable[[], bool], seconds: float = PATIENCE_S) -> None:
    """Block until another thread makes the condition true."""
    event = threading.Event()
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true in time"
        event.wait(0.005)


def run_python(program: str, *args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-W", "error", "-c", program, *args],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
