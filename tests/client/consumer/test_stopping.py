"""Tests what ``auto_commit`` commits for each way in which a program stops its consumer.

The topic has ten records, and a poll returns four. An interrupted program is working on offset 6, so its last
poll began at offset 4. ``test_close_after_exception`` covers ordinary exceptions.
"""

import asyncio
import gc
import inspect
import itertools
import pickle
import signal
import subprocess
import sys
import threading
import weakref
from asyncio import shield  # noqa: TID251  programs use this one
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

import anyio.to_thread
import pytest
import uvloop
from waiting import PATIENCE_S, until

from raftlog import aio
from raftlog.client.consumer.exclusive_use import ExclusiveUse
from raftlog.errors import Closed
from raftlog.testing import LocalCluster
from tests.client.idle_world import IdleWorld
from tests.client.interrupts import Steps

WARNING = "will get the records of the last poll again"
SETTINGS = {"auto_commit": True, "max_poll_records": 4}
INTERRUPTED_AT = 6

WAYS = []
GROUP_NUMBERS = itertools.count()


def way(*, committed, warns=False, **variants):
    """Add a program to the table, once for each combination of the values of its further arguments.

    A coroutine function gets an asyncio consumer, and runs in virtual time. Any other function gets a
    blocking consumer of a real cluster.
    """

    def add(program):
        for values in itertools.product(*variants.values()):
            name = "-".join([program.__name__, *(value.__name__ for value in values)])
            marks = () if inspect.iscoroutinefunction(program) else pytest.mark.slow
            variant = partial(program, **dict(zip(variants, values, strict=True)))
            WAYS.append(pytest.param(variant, committed, warns, id=name, marks=marks))
        return program

    return add


# -- blocking programs ---------------------------------------------------------------------------------------


def poll(consumer, interrupt):
    while True:
        for record in consumer.poll(PATIENCE_S):
            if record.offset == INTERRUPTED_AT:
                interrupt()
                return


def poll_arrow(consumer, interrupt):
    while True:
        if INTERRUPTED_AT in consumer.poll_arrow(PATIENCE_S, 4)["offset"].to_pylist():
            interrupt()
            return


def poll_in_generator(consumer, interrupt):
    def records():
        while True:
            yield from consumer.poll(PATIENCE_S)

    for record in records():
        if record.offset == INTERRUPTED_AT:
            interrupt()
            return


def poll_in_lambda(consumer, interrupt):
    for records in iter(lambda: consumer.poll(PATIENCE_S), []):
        if records[-1].offset >= INTERRUPTED_AT:
            interrupt()
            return


def iterate(consumer, interrupt):
    for record in consumer:
        if record.offset == INTERRUPTED_AT:
            interrupt()
            return


def iterate_and_then_poll(consumer, interrupt):
    assert len(list(itertools.islice(consumer, 4))) == 4
    poll(consumer, interrupt)


def terminate():
    signal.raise_signal(signal.SIGTERM)


def exits(consumer):
    return lambda signum, frame: sys.exit(0)


def closes(consumer):
    return lambda *_: consumer.close()


def uninstalls_itself(consumer):
    def handler(signum, frame):
        signal.signal(signum, signal.SIG_IGN)
        sys.exit()

    return handler


def deletes_its_arguments(consumer):
    def handler(signum, frame):
        del signum, frame
        consumer.close()

    return handler


def is_a_partial_method(consumer):
    class Service:
        def on_signal(self, code, signum, frame):
            self.stop(code)

        def stop(self, code):
            sys.exit(code)

    return partial(Service().on_signal, 0)


HANDLERS = [exits, closes, uninstalls_itself, deletes_its_arguments, is_a_partial_method]


@way(committed=4, warns=True, work=[poll], handler=HANDLERS)
@way(committed=4, warns=True, work=[poll_arrow, iterate_and_then_poll], handler=[exits])
@way(committed=6, warns=True, work=[iterate], handler=[exits, closes])
def signal_during_work(consumer, work, handler):
    signal.signal(signal.SIGTERM, handler(consumer))
    try:
        work(consumer, terminate)
    finally:
        consumer.close()


@way(committed=0, warns=True)
def signal_ends_the_with_block(consumer):
    signal.signal(signal.SIGTERM, exits(consumer))
    with consumer:
        poll(consumer, terminate)


@way(committed=8)
def signal_sets_a_flag(consumer):
    signal.signal(signal.SIGTERM, lambda *_: None)
    with consumer:
        poll(consumer, terminate)


@way(committed=8)
def signal_after_commit(consumer):
    signal.signal(signal.SIGTERM, closes(consumer))
    poll(consumer, consumer.commit)
    terminate()


@way(committed=4)
def handler_is_also_the_normal_ending(consumer):
    def shut_down(signum=None, frame=None):
        consumer.close()
        sys.exit(0)

    signal.signal(signal.SIGTERM, shut_down)
    consumer.poll(PATIENCE_S)
    shut_down(signal.SIGTERM, None)


@way(committed=4)
def handler_runs_the_whole_job(consumer):
    def job(signum, frame):
        consumer.poll(PATIENCE_S)
        consumer.close()

    signal.signal(signal.SIGTERM, job)
    terminate()


@way(committed=4, warns=True)
def loop_signal_while_a_pool_has_polled(consumer):
    async def main():
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, consumer.close)
        for _ in range(2):
            await asyncio.to_thread(consumer.poll, PATIENCE_S)
        terminate()
        await asyncio.to_thread(until, "the close", lambda: consumer.closed)

    asyncio.run(main())


@way(committed=4, warns=True, work=[poll, poll_arrow, poll_in_generator, poll_in_lambda])
@way(committed=6, warns=True, work=[iterate])
def thread_closes_during_work(consumer, work):
    with ThreadPoolExecutor(1) as pool:
        work(consumer, lambda: pool.submit(consumer.close).result())


@way(committed=8, work=[poll, poll_in_generator])
@way(committed=7, work=[iterate])
def thread_has_finished(consumer, work):
    with ThreadPoolExecutor(1) as pool, consumer:
        pool.submit(work, consumer, lambda: None).result()


@way(committed=4)
def pool_polls_and_is_busy_again(consumer):
    is_busy = threading.Event()
    with ThreadPoolExecutor(1) as pool, consumer:
        pool.submit(consumer.poll, PATIENCE_S).result()
        pool.submit(lambda: (is_busy.set(), until("the close", lambda: consumer.closed)))
        is_busy.wait()


@way(committed=4)
def anyio_pool_polls(consumer):
    async def job():
        await anyio.to_thread.run_sync(consumer.poll, PATIENCE_S)
        consumer.close()

    asyncio.run(job())


@way(committed=4)
def job_finishes_and_exits(consumer):
    try:
        consumer.poll(PATIENCE_S)
        sys.exit(0)
    finally:
        consumer.close()


@way(committed=0)
def seek_to_committed_before_the_close(consumer):
    with consumer:
        poll(consumer, consumer.seek_to_committed)


def poll_forever(consumer, seen):
    with suppress(Closed):
        while True:
            seen += consumer.poll(PATIENCE_S)


def iterate_forever(consumer, seen):
    for record in consumer:
        seen.append(record)


@contextmanager
def waiting_in_thread(consumer, read):
    seen = []
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read, consumer, seen)
        until("the wait for more records", lambda: len(seen) == 10 and consumer._core._arrival_waiters)
        yield
    reading.result()


@way(committed=10, read=[poll_forever, iterate_forever])
def thread_closes_during_wait(consumer, read):
    with waiting_in_thread(consumer, read):
        consumer.close()


@way(committed=10)
def handler_closes_during_another_threads_wait(consumer):
    signal.signal(signal.SIGTERM, closes(consumer))
    with waiting_in_thread(consumer, poll_forever):
        terminate()


# -- asyncio programs ----------------------------------------------------------------------------------------


async def aio_poll(consumer, interrupt):
    while True:
        if (await consumer.poll(60))[-1].offset >= INTERRUPTED_AT:
            await interrupt()
            return


async def aio_poll_in_task(consumer, interrupt):
    while True:
        if (await asyncio.create_task(consumer.poll(60)))[-1].offset >= INTERRUPTED_AT:
            await interrupt()
            return


async def aio_poll_in_generator(consumer, interrupt):
    async def polls():
        for _ in range(2):
            yield await consumer.poll(60)

    async for records in polls():
        if records[-1].offset >= INTERRUPTED_AT:
            await interrupt()


async def aio_iterate(consumer, interrupt):
    async for record in consumer:
        if record.offset == INTERRUPTED_AT:
            await interrupt()
            return


async def aio_iterate_with_timeout(consumer, interrupt):
    records = consumer.records()
    while (await asyncio.wait_for(anext(records), 60)).offset < INTERRUPTED_AT:
        pass
    await interrupt()


async def aio_iterate_in_another_task(consumer, interrupt):
    async def work(records):
        while (await anext(records)).offset < INTERRUPTED_AT:
            pass
        await interrupt()

    def create_iterator():
        return consumer.records()

    await asyncio.create_task(work(create_iterator()))


AIO_POLLS = [aio_poll, aio_poll_in_task, aio_poll_in_generator]
AIO_ITERATIONS = [aio_iterate, aio_iterate_with_timeout, aio_iterate_in_another_task]


def directly(closing):
    return closing


def with_timeout(closing):
    return asyncio.wait_for(closing, 60)


def the_consumer(log, consumer):
    return consumer


def the_log(log, consumer):
    return log


@way(committed=4, warns=True, work=AIO_POLLS, closed=[the_consumer], through=[directly])
@way(committed=4, warns=True, work=[aio_poll], closed=[the_consumer, the_log], through=[shield])
@way(committed=6, warns=True, work=AIO_ITERATIONS, closed=[the_consumer], through=[directly])
async def task_closes_during_work(log, consumer, work, closed, through):
    async def close():
        await through(closed(log, consumer).close())

    await work(consumer, lambda: asyncio.create_task(close()))


@way(committed=4, closed=[the_consumer, the_log], through=[shield, asyncio.gather, with_timeout])
async def job_finishes_and_closes(log, consumer, closed, through):
    await consumer.poll(60)
    await through(closed(log, consumer).close())


@way(committed=8, work=AIO_POLLS)
@way(committed=7, work=AIO_ITERATIONS)
async def task_closes_after_the_function_has_returned(log, consumer, work):
    async def close():
        await consumer.close()

    await work(consumer, lambda: asyncio.sleep(0))
    await asyncio.create_task(close())


@way(committed=4, warns=True, work=[aio_poll, aio_poll_in_task])
async def task_is_cancelled_during_work(log, consumer, work):
    working = asyncio.create_task(work(consumer, asyncio.Event().wait))
    await asyncio.sleep(3)
    working.cancel()
    await asyncio.wait([working])
    await consumer.close()


@way(committed=4, warns=True)
async def exception_with_a_shielded_close(log, consumer):
    try:
        await aio_poll(consumer, lambda: asyncio.sleep(0))
        raise ZeroDivisionError
    finally:
        await shield(consumer.close())


async def aio_poll_forever(consumer):
    with suppress(Closed):
        while True:
            await consumer.poll(60)


async def aio_iterate_forever(consumer):
    async for _ in consumer:
        pass


@way(committed=10, read=[aio_poll_forever, aio_iterate_forever], closed=[the_consumer, the_log])
async def task_closes_during_wait(log, consumer, read, closed):
    reading = asyncio.create_task(read(consumer))
    await asyncio.sleep(3)
    await closed(log, consumer).close()
    await reading


@way(committed=10)
async def waiting_task_is_cancelled(log, consumer):
    async with consumer:
        reading = asyncio.create_task(aio_iterate_forever(consumer))
        await asyncio.sleep(3)
        reading.cancel()


@way(committed=0)
async def exception_during_another_tasks_wait(log, consumer):
    reading = asyncio.create_task(aio_iterate_forever(consumer))
    try:
        await asyncio.sleep(3)
        raise ZeroDivisionError
    finally:
        await shield(consumer.close())
        await reading


@way(committed=4, warns=True)
async def task_closes_during_another_call(log, consumer):
    await aio_poll(consumer, lambda: asyncio.sleep(0))
    looking_up = asyncio.create_task(consumer.lag())
    await asyncio.sleep(0)
    await consumer.close()
    await asyncio.gather(looking_up, return_exceptions=True)


# -- the tests -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(config={"internal_partitions": 1}) as running:
        running.log.create_topic("t")
        with running.log.producer() as producer:
            producer.send_batch("t", [b""] * 10)
        yield running


@pytest.fixture(autouse=True)
def restored_handler(monkeypatch):
    monkeypatch.setattr("raftlog.client.consumer.core.AUTO_COMMIT_S", 3600.0)  # Only the close may commit.
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


def new_group():
    return f"group-{next(GROUP_NUMBERS)}"


def committed_offset(cluster, group):
    with cluster.log.consumer("t", group=group) as consumer:
        return consumer.committed(("t", 0)) or 0


def run_blocking(program, cluster):
    group = new_group()
    with suppress(SystemExit):
        program(cluster.log.consumer("t", group=group, **SETTINGS))
    return committed_offset(cluster, group)


def run_simulated(program):
    async def run(log):
        with suppress(ZeroDivisionError):
            await program(log, log.consumer("t", group="g", **SETTINGS))

    async def send(log):
        async with log.producer() as producer:
            await producer.send_batch("t", [b""] * 10)

    with IdleWorld() as world:
        world.topics("t")
        world.run(send(world.log))
        world.run(run(world.log_of("app")), node="app")
        return sum(offset or 0 for offset in world.committed("g"))


@pytest.mark.parametrize(("program", "committed", "warns"), WAYS)
def test_way_to_stop(request, caplog, program, committed, warns):
    if inspect.iscoroutinefunction(program):
        assert run_simulated(program) == committed
    else:
        assert run_blocking(program, request.getfixturevalue("cluster")) == committed
    assert caplog.text.count(WARNING) == warns
    assert ("call commit()" in caplog.text) == warns


@pytest.mark.slow
@pytest.mark.parametrize("handler", [exits, closes])
@pytest.mark.parametrize("iterates", [False, True])
def test_a_signal_at_any_step_skips_nothing(cluster, handler, iterates):
    def run(at):
        finished = []

        def program(consumer):
            signal.signal(signal.SIGTERM, handler(consumer))
            polls = iter(partial(consumer.poll, PATIENCE_S), [])
            records = iter(consumer) if iterates else itertools.chain.from_iterable(polls)
            finished.append(next(records))
            try:
                with suppress(Closed), Steps(at, terminate) as steps:
                    for record in itertools.islice(records, 9):
                        if consumer.closed:
                            break
                        finished.append(record)
            finally:
                consumer.close()
                step_counts.append(steps.count)

        committed = run_blocking(program, cluster)
        assert len(finished) - 4 <= committed <= len(finished), f"at step {at}"

    step_counts = []
    run(-1)
    for at in range(1, step_counts[0] + 1, max(step_counts[0] // 25, 1)):
        run(at)


@pytest.mark.parametrize("step", range(1, 4))
def test_a_signal_handler_can_claim_a_consumer_that_is_being_claimed(step):
    use = ExclusiveUse()
    with Steps(step, lambda: use.enter("main thread")):
        use.enter("main thread")
    assert use.user == "main thread"


SERVICE = """
import asyncio, pickle, signal, sys, threading
import raftlog, raftlog.aio, uvloop

bootstrap = pickle.load(sys.stdin.buffer)
settings = {"group": sys.argv[1], "auto_commit": True, "max_poll_records": 4}

def blocking():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    consumer = raftlog.Log(bootstrap).consumer("t", **settings)
    try:
        for record in consumer:
            if record.offset == 6:
                print("working", flush=True)
                while True:
                    threading.Event().wait(0.1)
    finally:
        consumer.close()

async def serve():
    async with raftlog.aio.Log(bootstrap) as log:
        consumer = log.consumer("t", **settings)
        closings = asyncio.Queue()
        close = lambda: closings.put_nowait(asyncio.create_task(consumer.close()))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, close)
        async for record in consumer:
            if record.offset == 6:
                print("working", flush=True)
                await (await closings.get())
"""


@pytest.mark.slow
@pytest.mark.parametrize("main", ["blocking()", "asyncio.run(serve())", "uvloop.run(serve())"])
def test_sigterm_from_another_process_skips_nothing(cluster, main):
    group = new_group()
    command = [sys.executable, "-c", SERVICE + main, group]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with subprocess.Popen(command, **pipes) as service:
        service.stdin.write(pickle.dumps(cluster.bootstrap))
        service.stdin.flush()
        assert service.stdout.readline() == b"working\n"
        service.terminate()
        _, logged = service.communicate(timeout=PATIENCE_S)

    assert service.returncode == 0
    assert WARNING in logged.decode()
    assert committed_offset(cluster, group) == INTERRUPTED_AT


@pytest.mark.slow
def test_a_job_that_drives_the_loop_itself_advances(cluster):
    """With uvloop, the frame above a task's coroutine is that of the function that runs the loop."""
    group = new_group()

    async def job():
        log = aio.Log(cluster.bootstrap)
        await asyncio.ensure_future(anext(log.consumer("t", group=group, **SETTINGS).records()))
        return log

    loop = uvloop.new_event_loop()
    try:
        log = loop.run_until_complete(job())
        loop.run_until_complete(log.close())
    finally:
        loop.close()
    assert committed_offset(cluster, group) == 1


@pytest.mark.slow
def test_a_consumer_does_not_keep_the_variables_of_the_function_that_polled(cluster):
    def job():
        consumer = cluster.log.consumer("t", group=new_group(), **SETTINGS)
        consumer.poll(PATIENCE_S)
        return weakref.ref(consumer)

    gc.disable()
    try:
        assert job()() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("method", [aio.Consumer.poll, aio.Consumer.close, aio.Log.close])
def test_methods_that_note_their_caller_are_still_coroutine_functions(method):
    assert inspect.iscoroutinefunction(method)
