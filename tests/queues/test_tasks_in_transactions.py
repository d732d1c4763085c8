"""After ``txn.finish``, only the transaction's commit marks a task as done."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.client.transaction_kit import OTHER, TOPIC, TransactionWorld

VALUES = [b"1", b"2", b"3"]


class Aborted(Exception):
    pass


@pytest.fixture
def world() -> Iterator[TransactionWorld]:
    with TransactionWorld(brokers=1) as world:
        yield world


async def finish(txn, task):
    await txn.send(OTHER, task.value)
    await txn.finish(task)


async def blocks_inside_a_transaction(queue, producer):
    with suppress(Aborted):
        async with producer.transaction() as txn:
            for task in await queue.take(3, timeout=1):
                async with task:
                    await finish(txn, task)
            raise Aborted


async def abort_handled_inside_the_block(queue, producer):
    for task in await queue.take(3, timeout=1):
        async with task, producer.transaction() as txn:
            await finish(txn, task)
            await txn.abort()


async def exception_after_finish(queue, producer):
    async with producer.transaction() as txn:
        for task in await queue.take(3, timeout=1):
            async with task:
                await finish(txn, task)
                raise Aborted
        await txn.abort()


async def abort_handled_inside_the_function(queue, producer):
    async def work(task):
        async with producer.transaction() as txn:
            await finish(txn, task)
            if task.attempt == 1:
                await txn.abort()

    await queue.work(work, threads=1, until="end")


async def function_inside_a_transaction(queue, producer):
    with suppress(Aborted):
        async with producer.transaction() as txn:

            async def work(task):
                await finish(txn, task)

            await queue.work(work, threads=1, until="end")
            raise Aborted


async def function_inside_a_transaction_that_commits(queue, producer):
    async with producer.transaction() as txn:

        async def work(task):
            await finish(txn, task)

        await queue.work(work, threads=1, until="end")


async def tasks_that_the_program_still_holds(queue, producer):
    queue.held = await queue.take(3, timeout=1)
    async with producer.transaction() as txn:
        for task in queue.held:
            async with task:
                await finish(txn, task)
        await txn.abort()


async def repeated_in_another_transaction(queue, producer):
    tasks = await queue.take(3, timeout=1)
    for aborts in (True, False):
        async with producer.transaction() as txn:
            for task in tasks:
                await finish(txn, task)
            if aborts:
                await txn.abort()


async def repeated_without_a_transaction(queue, producer):
    for task in await queue.take(3, timeout=1):
        async with producer.transaction() as txn:
            await txn.finish(task)
            await txn.abort()
        async with task, producer.transaction() as txn:
            await txn.send(OTHER, task.value)


@pytest.mark.parametrize(
    "program",
    [
        blocks_inside_a_transaction,
        abort_handled_inside_the_block,
        exception_after_finish,
        abort_handled_inside_the_function,
        function_inside_a_transaction,
        function_inside_a_transaction_that_commits,
        tasks_that_the_program_still_holds,
        repeated_in_another_transaction,
        repeated_without_a_transaction,
    ],
)
def test_each_task_gets_one_result(world, program):
    async def work():
        async with (
            world.log() as log,
            log.queue(TOPIC, retries=5, retry_delay=0.1) as queue,
            log.producer(transactional_id="worker") as producer,
        ):
            for value in VALUES:
                await queue.put(value)
            await program(queue, producer)
            await asyncio.sleep(1)

            async with log.queue(TOPIC) as successor:
                while tasks := await successor.take(1, timeout=5):
                    async with tasks[0], producer.transaction() as txn:
                        await finish(txn, tasks[0])

    world.run(work(), seconds=50)
    assert sorted(world.read(OTHER)) == VALUES
