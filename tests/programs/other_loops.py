"""Programs that take tasks from a queue, and programs that write orders without reading anything."""

from contextlib import suppress
from typing import Any

from raftlog.errors import AlreadyCommitted, CommitInDoubt, InvalidTransaction
from tests.programs.program import (
    EXPECTED_ERRORS,
    GROUP,
    OUTPUT,
    PRODUCER_SETTINGS,
    WAIT_S,
    OwnError,
    Program,
)


class QueueLoop(Program):
    """Processes tasks, with or without transactions."""

    async def run(self) -> None:
        queue = self.log.queue(self.job.topics[0], group=GROUP, retries=1000, retry_delay=0.02)
        async with self.new_producer() as self.producer, queue:
            while not self.is_stopping:
                await self.process(await queue.take(self.shape.reads, timeout=WAIT_S))

    async def process(self, tasks: list[Any]) -> None:
        if self.shape.kind == "queue":
            for task in tasks:
                async with task:
                    await self.compute()
                    self.job.effects.append(task.value)
        elif not self.shape.reads_inside:
            for task in tasks:
                async with task, self.producer.transaction() as txn:
                    await self.finish(txn, task)
                    self.maybe_fail()
        elif tasks:
            with suppress(OwnError):
                await self.process_in_one_transaction(tasks)

    async def process_in_one_transaction(self, tasks: list[Any]) -> None:
        async with self.producer.transaction() as txn:
            for task in tasks:
                has_finished = False
                async with task:
                    await self.finish(txn, task)
                    has_finished = True
                if not has_finished:  # The task's block has swallowed an error, and the task is retried.
                    raise OwnError
            self.maybe_fail()

    async def finish(self, txn: Any, task: Any) -> None:
        await self.compute()
        await txn.send(OUTPUT, task.value)
        await txn.finish(task)


class Orders(Program):
    """Writes each of its orders in a transaction, and must decide after each error whether to repeat it.

    It repeats an order unless raftlog says that the order has committed.
    """

    ORDERS = 12

    async def run(self) -> None:
        async with self.new_producer() as self.producer:
            for number in range(self.ORDERS):
                order = f"{self.name}/{number}/{self.random.getrandbits(32)}".encode()
                while not await self.try_to_write(order):
                    await self.stage.sleep(0.02)
                self.job.expected.add(order)
                await self.compute()
        self.is_stopping = True

    async def try_to_write(self, order: bytes) -> bool:
        """Return whether the order has committed."""
        txn = self.producer.transaction()
        self.has_begun = False
        self.has_commit_returned = False
        try:
            await self.interruptibly(self.write(txn, order))
        except AlreadyCommitted as error:
            self.note(error)
        except EXPECTED_ERRORS as error:
            self.note(error)
            if getattr(error, "fatal", False) and self.shape.after_doubt != "once":
                raise
            return await self.has_committed(txn)
        return True

    async def interruptibly(self, work: Any) -> None:
        if self.random.random() < 0.6:
            await self.stage.interrupted(work, self.random.random(), 0.02)
        else:
            await work

    async def write(self, txn: Any, order: bytes) -> None:
        if self.shape.after_doubt == "once":
            txn = self.log.once(order.decode(), **PRODUCER_SETTINGS)

        if self.shape.after_doubt in ("once", "repeat_block"):
            async with txn:
                await txn.send(OUTPUT, order)
                if self.shape.after_doubt == "repeat_block" and self.shape.aborts:
                    await txn.commit(timeout=self.commit_timeout_s())
                    self.has_commit_returned = True  # A signal can still arrive as the block ends.
            return

        await txn.begin()
        self.has_begun = True
        self.is_complete = False
        await txn.send(OUTPUT, order)
        self.is_complete = True
        await txn.commit(timeout=self.commit_timeout_s())

    def commit_timeout_s(self) -> float | None:
        """Return a timeout that sometimes leaves the commit in doubt."""
        return 0.001 if self.random.random() < 0.3 else None

    async def has_committed(self, txn: Any) -> bool:
        """Find out whether a failed attempt has committed, in the program's way."""
        if not self.has_begun:
            return self.has_commit_returned

        while True:
            try:
                if self.shape.after_doubt == "commit_again" and self.is_complete:
                    await txn.commit()
                    return True
                await txn.abort()
            except AlreadyCommitted as failure:
                self.note(failure)
                return True
            except CommitInDoubt as failure:
                self.note(failure)
                continue
            except EXPECTED_ERRORS as failure:
                self.note(failure)
                if isinstance(failure, InvalidTransaction) or getattr(failure, "fatal", False):
                    raise
            return False
