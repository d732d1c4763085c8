"""The two places where programs run: a simulated cluster for asyncio, and real threads for the blocking
client.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import Any

from raftlog import aio
from raftlog.config import BrokerConfig
from raftlog.queues.task import Task
from raftlog.testing import LocalCluster
from simulator.environment.sim_cluster import SimCluster, broker_name
from tests.client.interrupts import Steps

BROKER_SETTINGS = {"internal_partitions": 1}


class Simulated:
    """Runs asyncio programs in virtual time. Each is a process that can be killed, frozen or cut off."""

    can_stop_processes = True

    def __init__(self, seed: int, brokers: int) -> None:
        self.cluster = SimCluster(seed, brokers, config=BrokerConfig(**BROKER_SETTINGS))
        self.loop = self.cluster.loop
        self.loop.on_step = None  # The brokers' invariants have their own tests, and would double the time.
        self.cluster.start()

    def close(self) -> None:
        self.cluster.close()

    # -- for the case ----------------------------------------------------------------------------------------

    def spawn(self, name: str, main: Callable[[Any], Any]) -> asyncio.Task[Any]:
        async def process() -> Any:
            log = aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(name))
            result = await main(log)
            await log.close()
            return result

        return self.loop.run_as(name, process())

    def wait(self, seconds: float) -> None:
        self.loop.run_for(seconds)

    def kill(self, name: str) -> None:
        self.loop.kill(name)

    def freeze(self, name: str) -> Callable[[], None]:
        self.loop.pause(name)
        return lambda: self.loop.is_alive(name) and self.loop.resume(name)

    def cut(self, name: str) -> Callable[[], None]:
        """Drop the brokers' responses to a process, whose requests still arrive."""
        for broker_id in self.cluster.disks:
            self.cluster.network.cut(broker_name(broker_id), name, both=False)
        return lambda: self.cluster.network.heal(name)

    def kill_broker(self, broker_id: int) -> None:
        self.cluster.kill_broker(broker_id)

    def restart_broker(self, broker_id: int) -> None:
        self.cluster.start_broker(broker_id)
        self.cluster.exchange_addresses()

    # -- for the programs ------------------------------------------------------------------------------------

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def interrupted(self, work: Any, fraction: float, within_s: float) -> Any:
        async with asyncio.timeout(fraction * within_s):
            return await work

    def callback(self, function: Any) -> Any:
        return function


class Threaded:
    """Runs the same programs with the blocking client, each on a thread, in real time."""

    can_stop_processes = False
    STEPS_PER_SECOND = 12_000
    """Converts the time within which a timeout would expire into points at which a signal can arrive."""

    def __init__(self, seed: int, brokers: int) -> None:
        self.cluster = LocalCluster(brokers, config=BROKER_SETTINGS).start()
        self._ends: list[Future[Any]] = []

    def close(self) -> None:
        wait(self._ends, timeout=30)
        self.cluster.stop()

    # -- for the case ----------------------------------------------------------------------------------------

    def spawn(self, name: str, main: Callable[[Any], Any]) -> Future[Any]:
        end: Future[Any] = Future()

        def process() -> None:
            try:
                with self.cluster._another_log() as log:
                    result = run_without_loop(main(Awaitable(log)))
            except BaseException as error:  # noqa: BLE001  The case reports it.
                end.set_exception(error)
            else:
                end.set_result(result)

        threading.Thread(target=process, name=name, daemon=True).start()
        self._ends.append(end)
        return end

    def wait(self, seconds: float) -> None:
        threading.Event().wait(seconds)

    def kill_broker(self, broker_id: int) -> None:
        self.cluster.kill_broker(broker_id)

    def restart_broker(self, broker_id: int) -> None:
        self.cluster.restart_broker(broker_id)

    # -- for the programs ------------------------------------------------------------------------------------

    async def sleep(self, seconds: float) -> None:
        self.wait(seconds)

    async def interrupted(self, work: Any, fraction: float, within_s: float) -> Any:
        with Steps(1 + int(fraction * min(within_s, 0.1) * self.STEPS_PER_SECOND)):
            return await work

    def callback(self, function: Any) -> Any:
        return lambda places: run_without_loop(function(places))


def run_without_loop(coroutine: Any) -> Any:
    """Run a coroutine whose awaits all block instead of suspending it."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a program for the blocking client must not suspend")


class Awaitable:
    """Lets a program await the methods of a blocking handle, as it would those of the asyncio one."""

    FACTORIES = frozenset({"consumer", "producer", "transaction", "once", "queue", "records"})
    """These methods return a handle, and are not coroutines in the asyncio client."""

    def __init__(self, handle: Any) -> None:
        self._handle = handle

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._handle, name)
        if name in self.FACTORIES:
            return lambda *args, **options: Awaitable(member(*args, **options))
        if not inspect.ismethod(member):
            return member

        async def call(*args: Any, **options: Any) -> Any:
            result = member(*(arg._handle if isinstance(arg, Awaitable) else arg for arg in args), **options)
            if isinstance(result, list):
                return [Awaitable(item) if isinstance(item, Task) else item for item in result]
            return result

        return call

    async def __aenter__(self) -> Awaitable:
        self._handle.__enter__()
        return self

    async def __aexit__(self, *exception: Any) -> Any:
        return self._handle.__exit__(*exception)

    async def __anext__(self) -> Any:
        record = next(self._handle, None)
        if record is None:
            raise StopAsyncIteration
        return record
