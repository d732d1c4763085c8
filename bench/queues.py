"""Compares task queues: raftlog, NATS JetStream, and Celery with Redis.

Each system has its workers in separate processes. For each task, a worker writes eight bytes to a file: the
time since the task was enqueued. The benchmark therefore counts tasks that have started, and every system
does the same work per task. A task with a result counts once the result can be read from ``tasks.results``, a
NATS bucket or Redis.

With ``--full``, raftlog's queue is measured again with a million finished tasks and 10,000 delayed tasks, to
see whether they slow it down. Then a worker is killed, to see how soon another worker receives its task.

    python bench/queues.py [--tasks N] [--workers N] [--waits N] [--rounds N] [--only NAME]... [--full]

Celery needs `pip install 'celery[redis]'` and redis-server on the PATH. Systems that are not installed are
skipped.
"""

from __future__ import annotations

import asyncio
import os
import signal
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import nats_tasks
import uvloop
from _ray import new_topic, own_cluster, wait_until
from _report import arguments, console, find_program, percentile, show, write
from _rounds import Metrics, alternate
from contenders.base import System, Unavailable, free_ports, listens
from contenders.on_nats import NatsServers, connected, run

from raftlog.errors import UnknownTopic

if TYPE_CHECKING:
    from raftlog import Log

QUEUE: Final = "tasks"
PARTITIONS: Final = 6
VALUE_BYTES: Final = 100
SECONDS: Final = "d"
"""The struct format of a time. Ray cannot send a struct.Struct to workers."""
WAIT_S: Final = 300.0
PAUSE_S: Final = 0.005
CALM_S: Final = 0.5
CALM_SHARE: Final = 0.8
CALM_WAIT_S: Final = 20.0
FETCH: Final = 100
PENDING: Final = 1000
RESULT: Final = b"r" * VALUE_BYTES
COUNT_S: Final = 0.02
"""The interval at which the servers' results are counted, once all tasks have begun."""

SLOWER: Final = 10
"""Celery gets fewer tasks by this factor, because enqueuing them all would take minutes."""
SINGLE_PUTS_PER_WAIT: Final = 5
"""Scales the number of tasks that are enqueued one at a time to ``--waits``."""
DELAYED: Final = 10_000
FINISHED: Final = 1_000_000
KILLS: Final = 3
"""Each killed worker has a task of its own, because a task that loses a second worker is delayed."""
LONG: Final = b"long"
"""A task whose worker is killed."""

Put = Callable[[Sequence[bytes]], None]
Starts = Callable[[int, Path], AbstractContextManager[Any]]


class Queue(NamedTuple):
    """A running queue: functions that enqueue tasks, start workers, and count the stored results."""

    put: Put
    start: Starts
    count_results: Callable[[], int]


def task(*, has_result: bool = False) -> bytes:
    """Return a task that holds its creation time. All processes of a machine share the clock."""
    return struct.pack(SECONDS, time.monotonic()).ljust(VALUE_BYTES - 1, b"\0") + bytes([has_result])


def wants_result(value: bytes) -> bool:
    """Return whether a worker has to store one for this task."""
    return bool(value[-1])


def begin(value: bytes, file: int) -> None:
    """Do a task: append the time since its creation to the file."""
    os.write(file, struct.pack(SECONDS, time.monotonic() - struct.unpack_from(SECONDS, value)[0]))


def opened(path: Path) -> int:
    """Open the file to which all workers append."""
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def wait_for_others(path: Path) -> None:
    """A worker is ready. Wait until all are: their processes take seconds to start, and the first ones would
    do many tasks meanwhile, on the same cores."""
    with path.with_suffix(".ready").open("a") as file:
        file.write("x")
    wait_until(path.with_suffix(".go").exists, "all workers are ready", WAIT_S)


def let_begin(path: Path, count: int) -> None:
    """Wait until ``count`` workers are ready and the machine is idle, and then let the workers begin."""
    ready = path.with_suffix(".ready")
    wait_until(lambda: ready.exists() and ready.stat().st_size >= count, "workers start", WAIT_S)
    with suppress(TimeoutError):  # somebody else uses this machine
        wait_until(is_calm, "the machine has nothing to do", CALM_WAIT_S)
    path.with_suffix(".go").touch()


def is_calm() -> bool:
    """Whether the cores had hardly anything to do for a moment. Ray replaces processes that have ended, also
    if nobody needs them, and that takes seconds."""
    before = times_of_cores()
    time.sleep(CALM_S)
    all_s, idle_s = (now - then for now, then in zip(times_of_cores(), before, strict=True))
    return idle_s > CALM_SHARE * all_s


def times_of_cores() -> tuple[int, int]:
    """Return the total and the idle time of all cores, in clock ticks."""
    ticks = [int(each) for each in Path("/proc/stat").read_text().splitlines()[0].split()[1:]]
    return sum(ticks), ticks[3]


# -- raftlog -------------------------------------------------------------------------------------------------


def take_from_raftlog(log: Log, path: Path) -> None:
    """Run a worker."""
    file = opened(path)
    with log.queue(QUEUE) as queue:
        wait_for_others(path)
        for each in queue:
            with each:
                begin(each.value, file)
                if wants_result(each.value):
                    each.result = RESULT


@contextmanager
def raftlog_queue() -> Iterator[Queue]:
    """See :func:`raftlog_cluster`."""
    with raftlog_cluster() as (_, queue):
        yield queue


@contextmanager
def raftlog_cluster() -> Iterator[tuple[Log, Queue]]:
    """Three brokers; each task is synced on two of them before ``put`` returns."""
    import ray

    @contextmanager
    def workers(count: int, path: Path) -> Iterator[None]:
        worker: Any = ray.remote(num_cpus=0, max_retries=0)(take_from_raftlog)
        running = [worker.remote(log, path) for _ in range(count)]
        try:
            let_begin(path, count)
            yield
        finally:
            for each in running:
                ray.cancel(each, force=True)
        # Tasks that a dying worker gets would be given out one by one afterwards, as if they had killed it.
        wait_until(lambda: not log.describe_queue(QUEUE).workers, "the workers are gone", WAIT_S, COUNT_S)

    def count_results() -> int:
        try:
            # The count is None until a partition of the new topic has a leader.
            return sum(each.records or 0 for each in log.describe_topic(f"{QUEUE}.results").partitions)
        except UnknownTopic:  # it comes with the first one
            return 0

    with own_cluster() as log:
        new_topic(log, QUEUE, PARTITIONS)
        with log.queue(QUEUE) as queue:

            def put(values: Sequence[bytes]) -> None:
                if len(values) == 1:
                    queue.put(values[0])
                else:
                    queue.put_many(values)

            yield log, Queue(put, workers, count_results)


# -- NATS ----------------------------------------------------------------------------------------------------


async def take_from_nats(system: NatsServers, path: Path) -> None:
    """Run a worker."""
    file = opened(path)
    async with connected(system) as (_, jetstream):
        subscription = await nats_tasks.subscribe(jetstream)
        wait_for_others(path)
        while True:
            try:
                messages = await subscription.fetch(FETCH, timeout=WAIT_S)
            except TimeoutError:
                continue
            storing = []
            for message in messages:
                begin(message.data, file)
                if wants_result(message.data):
                    subject = nats_tasks.result_subject(message.metadata.sequence.stream)
                    storing.append((message, await jetstream.publish_async(subject, RESULT)))
                else:
                    await message.ack()
            for message, stored in storing:
                await stored
                await message.ack()


@contextmanager
def nats_queue() -> Iterator[Queue]:
    """A work queue on three servers that sync each task before they acknowledge it."""

    @contextmanager
    def workers(count: int, path: Path) -> Iterator[None]:
        with _spawned("nats", count, path, system.urls):
            let_begin(path, count)
            yield

    with ExitStack() as stack:
        system = stack.enter_context(nats_tasks.work_queue())
        runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
        connection = connected(system)
        _, jetstream = runner.run(connection.__aenter__())
        stack.callback(lambda: runner.run(connection.__aexit__(None, None, None)))

        async def put(values: Sequence[bytes]) -> None:
            for start in range(0, len(values), PENDING):
                some = values[start : start + PENDING]
                await asyncio.gather(
                    *[await jetstream.publish_async(nats_tasks.TASKS, each) for each in some]
                )

        yield Queue(
            lambda values: runner.run(put(values)),
            workers,
            lambda: runner.run(nats_tasks.count_results(jetstream)),
        )


# -- Celery --------------------------------------------------------------------------------------------------


class Redis(System):
    """One server.

    Args:
        sync: its ``appendfsync``.
    """

    def __init__(self, sync: str) -> None:
        super().__init__()
        self.name = "redis"
        self.sync = sync
        self.url = ""

    def start(self, directory: Path) -> None:
        program = find_program("redis-server")
        if program is None or find_spec("celery") is None or find_spec("redis") is None:
            raise Unavailable(
                "no Celery with Redis: pip install 'celery[redis]', and redis-server on the PATH"
            )
        directory.mkdir()
        (port,) = free_ports(1)
        options = ["--port", port, "--bind", "127.0.0.1", "--dir", directory, "--appendonly", "yes"]
        self.spawn([program, *options, "--appendfsync", self.sync], directory / "redis.txt")
        self.url = f"redis://127.0.0.1:{port}/0"
        self.wait_until(lambda: listens(port), "it accepts connections")


def results_url(url: str) -> str:
    """Return another database of the same server, so that its keys can be counted."""
    return f"{url.removesuffix('/0')}/1"


def celery_app(url: str, path: Path) -> Any:
    """Tasks are acknowledged when they are done, and given to workers one at a time, as for long ones."""
    import celery

    app = celery.Celery("bench", broker=url, backend=results_url(url))
    app.conf.update(task_acks_late=True, task_ignore_result=True, broker_connection_retry_on_startup=True)
    files: dict[int, int] = {}

    @app.task(name="begin", shared=False)  # else all apps have the one of the first
    def handle(value: str) -> None:
        pid = os.getpid()
        if pid not in files:
            files[pid] = opened(path)
        begin(bytes.fromhex(value), files[pid])

    @app.task(name="answer", shared=False, ignore_result=False)
    def answer(value: str) -> str:
        handle(value)
        return RESULT.decode()

    return app


@contextmanager
def celery_queue(sync: str) -> Iterator[Queue]:
    """One server of Redis."""
    system = Redis(sync)

    def workers(count: int, path: Path) -> AbstractContextManager[None]:
        return _spawned("celery", 1, path, [system.url, str(count)])

    with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory:
        try:
            system.start(Path(directory) / "redis")
            app = celery_app(system.url, Path(os.devnull))

            def put(values: Sequence[bytes]) -> None:
                for value in values:
                    app.tasks["answer" if wants_result(value) else "begin"].delay(value.hex())

            yield Queue(put, workers, app.backend.client.dbsize)
        finally:
            system.stop()


# -- measuring -----------------------------------------------------------------------------------------------


@contextmanager
def _spawned(kind: str, count: int, path: Path, words: Sequence[str]) -> Iterator[None]:
    command = [sys.executable, __file__, "--work", kind, str(path), *words]
    running = [
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) for _ in range(count)
    ]
    try:
        yield
    finally:
        for each in running:
            each.terminate()
        for each in running:
            each.wait()


def work(kind: str, path: Path, words: Sequence[str]) -> None:
    """Run a worker of NATS or Celery in this process."""
    if kind == "nats":
        run(take_from_nats(nats_tasks.client_of(list(words)), path))
    else:
        url, count = words
        celery_app(url, path).worker_main(["worker", "-c", count, "--without-gossip", "--without-mingle"])


def begun(path: Path) -> int:
    """Return the number of tasks that workers have recorded in this file."""
    return path.stat().st_size // struct.calcsize(SECONDS) if path.exists() else 0


def _shown(figures: dict[str, float]) -> dict[str, float]:
    """Print the figures immediately, because a whole run takes minutes, and return them."""
    console.print("  ", *(f"{name} {value:,.2f}" for name, value in figures.items()))
    return figures


def time_starts(put: Put, start: Starts, path: Path, waits: int) -> dict[str, float]:
    """Measure how soon a single task starts after it is enqueued."""
    with start(1, path):
        for number in range(waits + 1):
            put([task()])
            wait_until(lambda wanted=number + 1: begun(path) >= wanted, "a task begins", WAIT_S, 0.0005)
            time.sleep(PAUSE_S)
    took = [each[0] * 1000 for each in struct.iter_unpack(SECONDS, path.read_bytes())][1:]
    return _shown({"start_p50_ms": percentile(took, 50), "start_p99_ms": percentile(took, 99)})


def time_work(put: Put, start: Starts, path: Path, tasks: int, workers: int) -> dict[str, float]:
    """Measure how many tasks start each second when there is a backlog."""
    began = time.monotonic()
    put([task() for _ in range(tasks)])
    put_s = time.monotonic() - began
    with start(workers, path):  # their start does not count
        wait_until(lambda: begun(path) >= tasks // 5, "a fifth has begun", WAIT_S, 0.001)
        first, began = begun(path), time.monotonic()
        wait_until(lambda: begun(path) >= tasks, "all have begun", WAIT_S, 0.001)
        rate = (tasks - first) / (time.monotonic() - began)
    return _shown({"put_per_s": tasks / put_s, "done_per_s": rate})


def time_single_puts(put: Put, tasks: int) -> dict[str, float]:
    """Measure how many tasks one caller enqueues each second, if it waits for the confirmation of each."""
    began = time.monotonic()
    for _ in range(tasks):
        put([task()])
    return _shown({"put_one_per_s": tasks / (time.monotonic() - began)})


def time_results(queue: Queue, path: Path, tasks: int, workers: int) -> dict[str, float]:
    """Measure how many results are stored each second when there is a backlog."""
    queue.put([task(has_result=True)])
    with queue.start(1, path.with_name("first")):  # where results go is made with the first one
        wait_until(lambda: queue.count_results() > 0, "a result is stored", WAIT_S, COUNT_S)
    queue.put([task(has_result=True) for _ in range(tasks)])
    with queue.start(workers, path):
        wait_until(lambda: begun(path) >= tasks // 5, "a fifth has begun", WAIT_S, 0.001)
        first, began = begun(path), time.monotonic()
        wait_until(lambda: begun(path) >= tasks, "all have begun", WAIT_S, 0.001)
        wait_until(lambda: queue.count_results() > tasks, "all results are stored", WAIT_S, COUNT_S)
        rate = (tasks - first) / (time.monotonic() - began)
    return _shown({"results_per_s": rate})


def measure(running: AbstractContextManager[Queue], tasks: int, workers: int, waits: int) -> Any:
    """Measure the latency of a queue, and then its rates without and with results."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-bench-")))
        put, start, _ = queue = stack.enter_context(running)
        found = time_starts(put, start, directory / "single", waits)
        found |= time_work(put, start, directory / "many", tasks, workers)
        found |= time_results(queue, directory / "results", tasks, workers)
        return found | time_single_puts(put, SINGLE_PUTS_PER_WAIT * waits)


# -- raftlog alone -------------------------------------------------------------------------------------------


def hang(log: Log, path: Path) -> None:
    """Note this process and the time at which each task begins. On a first delivery, wait to be killed."""
    for each in log.queue(QUEUE):
        with each:
            with path.open("a") as file:
                file.write(f"{os.getpid()} {time.monotonic()}\n")
            if len(path.read_text().splitlines()) % 2:
                time.sleep(WAIT_S)


def time_kills(log: Log, path: Path) -> list[float]:
    """Return the seconds from each death of a task's worker until another worker starts the task."""
    import ray

    def noted() -> list[list[str]]:
        return [line.split() for line in path.read_text().splitlines()] if path.exists() else []

    worker: Any = ray.remote(num_cpus=0, max_retries=0)(hang)
    running = [worker.remote(log, path) for _ in range(KILLS + 1)]
    took = []
    try:
        with log.queue(QUEUE) as queue:
            wait_until(lambda: len(log.describe_queue(QUEUE).workers) == len(running), "they wait", WAIT_S)
            for number in range(1, 2 * KILLS, 2):
                task_id = queue.put(LONG)
                wait_until(lambda wanted=number: len(noted()) == wanted, "it has begun", WAIT_S, 0.001)
                killed = time.monotonic()
                os.kill(int(noted()[-1][0]), signal.SIGKILL)
                wait_until(lambda wanted=number: len(noted()) > wanted, "another has begun", WAIT_S, 0.001)
                took.append(float(noted()[-1][1]) - killed)
                _shown({"after_kill_s": took[-1]})
                queue.result(task_id, WAIT_S)
    finally:
        for each in running:
            ray.cancel(each, force=True)
    return took


def measure_full(tasks: int, workers: int, waits: int) -> Any:
    """Like :func:`measure`, but measure again after a million tasks, and then kill workers."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-bench-")))
        log, running = stack.enter_context(raftlog_cluster())
        put, start, _ = running
        found = time_starts(put, start, directory / "single", waits)
        found |= time_results(running, directory / "results", tasks, workers)
        rates = [
            time_work(put, start, directory / f"many-{number}", count, workers)
            for number, count in enumerate((tasks, max(FINISHED - 2 * tasks, tasks), tasks))
        ]
        with log.queue(QUEUE) as queue:
            queue.put_many([task() for _ in range(DELAYED)], delay=3600.0)
        late = time_starts(put, start, directory / "late", waits)
        return (
            found
            | rates[0]
            | {
                "late_start_p50_ms": late["start_p50_ms"],
                "late_done_per_s": rates[-1]["done_per_s"],
                "after_kill_s": time_kills(log, directory / "kills"),
            }
            | time_single_puts(put, SINGLE_PUTS_PER_WAIT * waits)
        )


QUEUES: Final[dict[str, Callable[[], AbstractContextManager[Queue]]]] = {
    "raftlog": raftlog_queue,
    "nats, synced": nats_queue,
    "celery, redis synced": lambda: celery_queue("always"),
    "celery, redis synced each second": lambda: celery_queue("everysec"),
}


def measure_one(name: str, tasks: int, workers: int, waits: int, *, is_full: bool) -> Any:
    """Start a system, and measure one round. Return no figures if the system is not installed."""
    console.print(name)
    try:
        if is_full and name == "raftlog":
            full = measure_full(tasks, workers, waits)
            return full | {"after_kill_s": median(full["after_kill_s"])}
        return measure(QUEUES[name](), tasks, workers, waits)
    except Unavailable as error:
        console.print(f"{name}: {error}")
        return {}


def main() -> int:
    """Measure and report."""
    if sys.argv[1:2] == ["--work"]:
        work(sys.argv[2], Path(sys.argv[3]), sys.argv[4:])
        return 0
    parser = arguments(__doc__)
    parser.add_argument("--tasks", type=int, default=100_000, help="that wait when the workers begin")
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--waits", type=int, default=500, help="tasks put one after another")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", action="append", choices=list(QUEUES))
    parser.add_argument("--full", action="store_true", help="raftlog also with a million tasks, and kills")
    options = parser.parse_args()
    runs: dict[str, Callable[[], Metrics]] = {}
    for name in options.only or QUEUES:
        tasks = options.tasks // SLOWER if name.startswith("celery") else options.tasks
        runs[name] = partial(measure_one, name, tasks, options.workers, options.waits, is_full=options.full)
    found = {name: each for name, each in alternate("queues", runs, options.rounds).items() if each}
    write(options.json, {"tasks": options.tasks, "workers": options.workers, "queues": found})
    times, rates = (
        ("start_p50_ms", "start_p99_ms"),
        ("put_one_per_s", "put_per_s", "done_per_s", "results_per_s"),
    )
    rows = [
        [
            name,
            *(f"{median(one[key]):.2f}" for key in times),
            *(f"{median(one[key]):,.0f}" if key in one else "" for key in rates),
        ]
        for name, one in found.items()
    ]
    done = f"done/s by {options.workers} workers"
    columns = (
        "queue",
        "put to start, p50 ms",
        "p99 ms",
        "single puts/s",
        "backlog put/s",
        done,
        "with results",
    )
    show("Queues of tasks", columns, rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
