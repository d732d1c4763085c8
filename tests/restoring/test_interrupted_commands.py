"""Each command that rewinds, resets or restores is interrupted after each of its steps.

Until the command is repeated, programs see the state from before it or after it, or they do not run.
Repeating it gives the same result as an undisturbed run. A queue is the exception to the first rule: its
partitions are independent, so each of them is in one of the two states.

tests/cli/test_recover_killed.py does the same for ``raftlog recover``, and
tests/broker/recovery/from_archive/test_archive_claim.py for ``raftlog start --move-archive``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from itertools import count
from typing import NamedTuple

import pytest
from msgspec.structs import replace

import raftlog
from raftlog import aio
from raftlog.broker.bootstrap.founding import found
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.client.admin.queues import QueueMethods
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import (
    ConfigError,
    DataDirError,
    GroupNotEmpty,
    RaftlogError,
    RequestTimeout,
    StateMismatch,
)
from raftlog.net.rpc_queues import AlterQueueRequest
from raftlog.restoring.empty_rewind import EmptyRewind
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Site
from tests.restoring.restore_kit import add, create_topics, is_killed_before, numbers, simulate, total, write


def to_one_key(record):
    return raftlog.Output(record.value, b"all")


REGROUPED = raftlog.regroup("in", to_one_key)
TWICE_REGROUPED = raftlog.regroup(raftlog.regroup("in", to_one_key), to_one_key, name="again")
PATIENCE_S = 30


async def read_as_group(log, source):
    async with log.consumer(source, group="reader") as consumer:
        values = [int(record.value) async for record in consumer.records(until="end")]
        await consumer.commit()
    return values


async def run_pipeline(log, source):
    """Run the pipeline to the end of its source, and return its new outputs. Stop it if this is cancelled."""
    written = len(await numbers(log, "out"))
    async with log.process(source, "out", "sum", add, state=raftlog.State(), until="end") as processing:
        await processing.wait()
    return (await numbers(log, "out"))[written:]


class Command(NamedTuple):
    """A command, with the outputs that a program produces before and after it.

    The program has summed up 1 and 2, with the restore point "good" in between, and has yet to read 4.
    """

    run: Callable[[aio.Log], Awaitable[object]]
    before: list[int]
    after: list[int]
    source: object = "in"
    program: Callable[[aio.Log, object], Awaitable[list[int]]] = run_pipeline
    mistake: Callable[[aio.Log], Awaitable[object]] | None = None


def rewind(to):
    async def run(log):
        await (await EmptyRewind.plan(log._connected(), "sum")).run(to)

    return run


COMMANDS = {
    **{
        f"groups rewind {name}, {stages} stages": Command(run, [7], after, source)
        for stages, source in enumerate(["in", REGROUPED, TWICE_REGROUPED], 1)
        for name, run, after in [
            ("--to earliest", rewind("earliest"), [1, 3, 7]),
            ("--to current", rewind("current"), [4]),
            ("--to latest", rewind("latest"), []),
            ("--to-point", lambda log: log.rewind_group("sum", "good"), [3, 7]),
        ]
    },
    "groups reset": Command(
        lambda log: log.reset_offsets("reader", "in", "earliest"), [4], [1, 2, 4], program=read_as_group
    ),
    "topics restore": Command(
        lambda log: log.restore_topic("in"),
        before=[],
        after=[4],
        program=read_as_group,
        mistake=lambda log: log.delete_topic("in"),
    ),
}


async def prepare(log, command):
    await create_topics(log, 2)
    await write(log, "in", [1])
    await total(log, add, command.source)
    await log.mark_point("good")
    await write(log, "in", [2])
    await total(log, add, command.source)
    await read_as_group(log, "in")
    await write(log, "in", [4])
    if command.mistake is not None:
        await command.mistake(log)


async def try_program(log, command):
    """Return the program's outputs, or None if it fails or waits without having written any."""
    written = await numbers(log, "out")
    try:
        async with asyncio.timeout(PATIENCE_S):
            return await command.program(log, command.source)
    except RaftlogError, TimeoutError:
        assert await numbers(log, "out") == written
        return None


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_in_a_running_cluster_may_be_interrupted_after_each_step(name):
    command = COMMANDS[name]
    was_killed = []

    async def scenario(step, log, site):
        await prepare(log, command)
        was_killed.append(await is_killed_before(step, command.run(log)))
        if was_killed[-1]:
            outputs = await try_program(log, command)
            if outputs is not None:
                assert outputs == command.before or (step > 0 and outputs == command.after), step
                return
            await command.run(log)
        assert await command.program(log, command.source) == command.after, step

    for step in count():
        simulate(partial(scenario, step))
        if not was_killed[-1]:
            break
    assert step > 0


def test_workers_name_the_command_that_finishes_a_rewind():
    async def scenario(log, site):
        await prepare(log, COMMANDS["groups rewind --to earliest, 2 stages"])
        assert await is_killed_before(5, rewind("earliest")(log))
        with pytest.raises(StateMismatch, match=r"unfinished.*`raftlog groups rewind sum --to earliest"):
            await total(log, add, REGROUPED)
        with pytest.raises(ConfigError, match="no current position"):
            await rewind("current")(log)

    simulate(scenario)


@pytest.mark.slow
def test_the_restore_of_a_copy_may_be_interrupted_after_each_step():
    was_killed = []

    async def scenario(step, log, site):
        await prepare(log, COMMANDS["groups reset"])
        restore = partial(log.restore_topic, "in", "good", new_name="copy")
        was_killed.append(await is_killed_before(step, restore()))
        if was_killed[-1]:
            outputs = await try_program(log, Command(restore, [], [1], "copy", numbers))
            if outputs is None:
                await restore()
        assert await numbers(log, "copy") == [1], step
        assert await read_as_group(log, "in") == [4], step

    for step in count():
        simulate(partial(scenario, step))
        if not was_killed[-1]:
            break
    assert step > 1


PARTITIONS = 3
QUEUE_COMMANDS = {
    "queues reset --to earliest": (lambda log: log.reset_queue("jobs", "earliest"), [1, 2]),
    "queues reset --to latest": (lambda log: log.reset_queue("jobs", "latest"), []),
    "queues delete": (lambda log: log.delete_queue("jobs"), [1, 2]),
}
"""Each command, with the tasks that a partition delivers after it. Before it, task 1 is done and 2 waits."""


async def run_tasks(log):
    """Finish all waiting tasks, and return the values of those of each partition."""
    values = [[] for _ in range(PARTITIONS)]
    async with log.queue("jobs") as queue:
        while tasks := await queue.take(timeout=5):
            for task in tasks:
                values[task.partition].append(int(task.value))
                task.done()
    return values


async def prepare_queue(log):
    await log.create_topic("jobs", PARTITIONS)
    for partition in range(PARTITIONS):
        await write(log, "jobs", [1], partition=partition)
    assert await run_tasks(log) == [[1]] * PARTITIONS
    for partition in range(PARTITIONS):
        await write(log, "jobs", [2], partition=partition)


@pytest.mark.slow
@pytest.mark.parametrize("is_repeated", [False, True], ids=["left", "repeated"])
@pytest.mark.parametrize("steps", range(PARTITIONS))
@pytest.mark.parametrize("name", QUEUE_COMMANDS)
def test_a_command_for_a_queue_may_be_interrupted_after_each_partition(name, steps, is_repeated):
    run, after = QUEUE_COMMANDS[name]

    async def scenario(log, site):
        await prepare_queue(log)
        assert await is_killed_before(steps, run(log))
        if is_repeated:
            await run(log)

        changed = PARTITIONS if is_repeated else steps
        assert await run_tasks(log) == [after] * changed + [[2]] * (PARTITIONS - changed)

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", QUEUE_COMMANDS)
def test_a_command_for_a_queue_that_fails_halfway_asks_to_be_repeated(name, monkeypatch):
    run, _ = QUEUE_COMMANDS[name]
    call = ClusterClient.call_leader

    async def fail_in_last_partition(self, view, request, *args, **more):
        if isinstance(request, AlterQueueRequest) and request.partition == PARTITIONS - 1:
            raise RequestTimeout("no leader was found", indeterminate=False)
        return await call(self, view, request, *args, **more)

    async def scenario(log, site):
        await prepare_queue(log)
        monkeypatch.setattr(ClusterClient, "call_leader", fail_in_last_partition)
        with pytest.raises(RequestTimeout, match=r"no leader.*in only 2 of 3 partitions so far.*repeat"):
            await run(log)

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", QUEUE_COMMANDS)
def test_a_command_for_a_queue_includes_a_partition_that_had_no_leader_at_first(name, monkeypatch):
    run, after = QUEUE_COMMANDS[name]
    ask = QueueMethods._ask_for_queues

    async def omit_first_partition(*args):
        response = await ask(*args)
        return replace(response, queues=[row for row in response.queues if row.partition > 0])

    async def scenario(log, site):
        await prepare_queue(log)
        monkeypatch.setattr(QueueMethods, "_ask_for_queues", omit_first_partition)
        await run(log)
        assert await run_tasks(log) == [after] * PARTITIONS

    simulate(scenario)


@pytest.mark.slow
def test_a_reset_that_a_worker_prevents_has_dropped_no_task():
    async def scenario(log, site):
        await log.create_topic("jobs", PARTITIONS)
        await write(log, "jobs", [1], partition=PARTITIONS - 1)
        async with log.queue("jobs") as queue:
            (task,) = await queue.take()
            await write(log, "jobs", [2], partition=0)
            with pytest.raises(GroupNotEmpty, match=r"\(stop them first\)"):
                await log.reset_queue("jobs", "latest")
            task.done()
        assert await run_tasks(log) == [[2], [], []]

    simulate(scenario)


def restore_steps(site: Site) -> list[Callable[[], object]]:
    """Return the steps with which the metadata actor restores a whole cluster."""
    cluster, cuts = site.cluster, []

    def on_each_disk(work):
        def step(broker_id):
            cluster.run(work(cluster.disks[broker_id], cluster.plan, broker_id), node=broker_name(broker_id))
            cluster.disks[broker_id] = cluster.disks[broker_id].kill()

        return [lambda broker_id=broker_id: step(broker_id) for broker_id in cluster.disks]

    return [
        *on_each_disk(lambda *broker: found(*broker, is_restored=True)),
        lambda: cuts.append(site.run(site.takeover().take(site.now_ms(), take_over=False))),
        *on_each_disk(lambda *broker: restore_broker(*broker, site.bucket, cuts[0], site.url)),
        *on_each_disk(finish_restore),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("steps", range(1, 8))
def test_the_restore_of_a_cluster_may_be_interrupted_after_each_step(steps):
    lost = Site(1)
    lost.create("orders")
    lost.write("orders", range(5))
    lost.save()

    site = lost.next(brokers=2)
    with closing(site.cluster):
        all_steps = restore_steps(site)
        for step in all_steps[:steps]:
            step()
        if steps < len(all_steps):
            with pytest.raises(DataDirError):
                site.cluster.start_broker(1)

        for step in restore_steps(site):
            step()
        site.cluster.start_all()
        assert site.read("orders") == ([*range(5)], [])
