"""Tests that the outcomes of a queue's tasks reach the broker, even though ``asyncio.run`` cancels all
asyncio tasks when it ends.
"""

import asyncio
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftlog import Log, aio
from raftlog.queues.receiver import TaskChunk, TaskReceiver
from raftlog.testing import LocalCluster

ENDS = {
    "plain": (lambda task: task.done(), "done"),
    "result": (lambda task: task.done(b"small"), "done"),
    "large": (lambda task: task.done(bytes(500_000)), "done"),
    "dead": (lambda task: task.fail("no"), "failed"),
}
MOMENTS = {
    "at-once": lambda core: True,
    "prepared": lambda core: core.settler.writer._finisher is not None,
    "begun": lambda core: (
        core.settler.writer._finisher is not None and core.settler.writer._finisher._producer is not None
    ),
}


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster.log


@pytest.mark.quick_cases("large-prepared")
@pytest.mark.parametrize(
    ("end", "moment"), [*((end, "at-once") for end in ENDS), ("large", "prepared"), ("dead", "begun")]
)
def test_outcomes_are_delivered_even_if_the_program_closes_nothing(log: Log, end: str, moment: str) -> None:
    topic, (finish, state) = f"{end}-{moment}", ENDS[end]

    async def main() -> None:
        queue = aio.Log(log.bootstrap).queue(topic)
        finish(*await queue.take())
        while not MOMENTS[moment](queue._core):  # noqa: ASYNC110  check on every loop iteration
            await asyncio.sleep(0)

    log.create_topic(topic)
    with log.queue(topic) as queue:
        task_id = queue.put(b"cat.mp4")
        asyncio.run(main())
        assert queue.inspect(task_id).state == state


def test_finalizers_of_unfinished_tasks_tolerate_a_closed_loop(log: Log, monkeypatch) -> None:
    async def take() -> tuple[aio.Queue, list]:
        queue = aio.Log(log.bootstrap).queue("outlived")
        return queue, await queue.take(3)

    log.create_topic("outlived")
    with log.queue("outlived") as queue:
        queue.put_many([b"a", b"b", b"c"])
    queue, tasks = asyncio.run(take())
    receiver = TaskReceiver(SimpleNamespace(call_soon=queue._core.context.call_soon, put_back=print), 1)
    receiver.chunk = TaskChunk(tasks, None)
    errors: list[object] = []
    monkeypatch.setattr(sys, "unraisablehook", errors.append)
    queue._core.settler.dropped(tasks[0]._held, None)
    del receiver
    assert errors == []
