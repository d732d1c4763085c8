"""Programs that read with a consumer group."""

from abc import abstractmethod
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, NamedTuple

from raftlog.client.consumer.core import AUTO_COMMIT_S
from raftlog.errors import CommitInDoubt, ConfigError, IncompleteRead, RaftlogError, StaleMember
from tests.programs.program import (
    EXPECTED_ERRORS,
    GROUP,
    OUTPUT,
    PRODUCER_SETTINGS,
    REBALANCE_TIMEOUT_MS,
    SESSION_TIMEOUT_MS,
    WAIT_S,
    OwnError,
    Program,
    is_wanted,
)

READ_RECORDS = 3


class Row(NamedTuple):
    place: tuple[str, int]
    offset: int
    value: bytes


class GroupLoop(Program):
    """Repeats a round of reading and committing, and recovers from each error."""

    async def loop(self, **settings: Any) -> None:
        self.iterator = None
        async with self.log.consumer(
            self.job.topics,
            group=GROUP,
            session_timeout_ms=SESSION_TIMEOUT_MS,
            rebalance_timeout_ms=REBALANCE_TIMEOUT_MS,
            assignor=self.shape.assignor,
            on_assigned=self.stage.callback(self.on_assigned),
            **settings,
        ) as self.consumer:
            while not self.is_stopping:
                await self.pause_or_resume()
                try:
                    await self.one_round()
                except EXPECTED_ERRORS as error:
                    self.note(error)
                    if getattr(error, "fatal", False):
                        raise
                    await self.recover(error)

    @abstractmethod
    async def one_round(self) -> None: ...

    async def recover(self, error: BaseException) -> None:
        await self.consumer.seek_to_committed()

    async def on_assigned(self, places: list[Any]) -> None:
        if self.shape.on_assigned == "seek":
            await self.consumer.seek_to_committed(places)
        elif self.shape.on_assigned == "position":
            await self.consumer.position(places[0])

    async def pause_or_resume(self) -> None:
        if not self.shape.pauses:
            return
        if self.random.random() < 0.3:
            await self.consumer.pause((await self.consumer.assignment())[:1])
        else:
            await self.consumer.resume()

    async def read(self) -> AsyncIterator[Row]:
        """Yield a few records, in the program's way of reading."""
        if self.shape.read == "poll":
            for record in await self.consumer.poll(WAIT_S, max_records=READ_RECORDS):
                yield Row((record.topic, record.partition), record.offset, record.value)
        elif self.shape.read == "arrow":
            table = await self.consumer.poll_arrow(WAIT_S, max_records=READ_RECORDS)
            for row in table.to_pylist():
                yield Row((row["topic"], row["partition"]), row["offset"], row["value"])
        else:
            if self.iterator is None or self.shape.read != "iterator":
                until = "end" if self.shape.read == "until_end" else None
                self.iterator = self.consumer.records(until=until, idle_timeout=WAIT_S)
            for _ in range(READ_RECORDS):
                record = None
                with suppress(IncompleteRead):  # The next round continues where this read has stopped.
                    record = await anext(self.iterator, None)
                if record is None:
                    self.iterator = None
                    await self.stage.sleep(WAIT_S)
                    return
                yield Row((record.topic, record.partition), record.offset, record.value)


class PlainLoop(GroupLoop):
    """Commits outside transactions: by hand, automatically, before processing, or after ``log.once``."""

    async def run(self) -> None:
        if self.shape.kind == "at_most_once":
            await self.loop(semantics="at-most-once")
        else:
            await self.loop(auto_commit=self.shape.kind == "auto_commit")

    async def one_round(self) -> None:
        if self.shape.kind == "auto_commit":  # The next poll would commit the interrupted records.
            await self.process_and_commit()
        else:
            await self.maybe_interrupted(self.process_and_commit(), chance=0.2, within_s=0.3)

    async def process_and_commit(self) -> None:
        ends = {}
        for _ in range(self.shape.reads):
            async for row in self.read():
                await self.compute()
                await self.write(row.value)
                ends[row.place] = row.offset + 1

        if self.shape.kind in ("commit", "once"):
            await self.consumer.commit(ends if self.shape.offsets == "after_each_read" else None)

    async def write(self, value: bytes) -> None:
        if self.shape.kind != "once":
            self.job.effects.append(value)
            return
        async with self.log.once(value.decode(), **PRODUCER_SETTINGS) as txn:
            await txn.send(OUTPUT, value)
            self.maybe_fail()


class TransactionLoop(GroupLoop):
    """Commits its results and its offsets in one transaction."""

    async def run(self) -> None:
        self.batch: list[Row] = []
        self.txn = None
        self.must_abort = False
        async with self.new_producer() as self.producer:
            await self.loop(
                on_revoked=self.stage.callback(self.on_revoked),
                on_lost=self.stage.callback(self.on_lost),
            )

    # -- a round ---------------------------------------------------------------------------------------------

    async def one_round(self) -> None:
        work = self.transact(self.read_and_send) if self.shape.reads_inside else self.read_then_write()
        await self.maybe_interrupted(work, chance=0.25, within_s=0.1 * self.shape.reads)

    async def read_then_write(self) -> None:
        for _ in range(self.shape.reads):
            async for row in self.read():
                self.batch.append(row)
                await self.compute()

        if any(is_wanted(self.shape, row.value) for row in self.batch):
            await self.write_batch()
            return
        has_skipped = bool(self.batch)
        self.batch = []
        if has_skipped and self.shape.skips == "with_commit":
            await self.consumer.commit()

    async def write_batch(self) -> None:
        await self.transact(self.send_batch)
        self.batch = []

    async def send_batch(self, txn: Any) -> None:
        if self.shape.offsets != "last":
            await txn.send_offsets(self.consumer)
        for row in self.batch:
            await self.send(txn, row)
        if self.shape.offsets != "first":
            await txn.send_offsets(self.consumer)

    async def read_and_send(self, txn: Any) -> None:
        self.batch = []
        for _ in range(self.shape.reads):
            async for row in self.read():
                self.batch.append(row)
                await self.compute()
                await self.send(txn, row)
            if self.shape.offsets == "after_each_read":
                await txn.send_offsets(self.consumer)
        await txn.send_offsets(self.consumer)

    async def send(self, txn: Any, row: Row) -> None:
        if is_wanted(self.shape, row.value):
            await txn.send(OUTPUT, row.value)

    async def transact(self, body: Any) -> None:
        txn = self.producer.transaction()
        self.must_abort = False
        try:
            async with txn:
                self.txn = txn
                await body(txn)
                self.maybe_fail()
                if self.must_abort:
                    raise OwnError
        except CommitInDoubt:
            if self.shape.after_doubt != "commit_again":
                raise
            await txn.commit()
        finally:
            self.txn = None
        self.batch = []

    # -- rebalances ------------------------------------------------------------------------------------------

    async def on_revoked(self, places: list[Any]) -> None:
        if self.shape.on_revoked != "finish":
            await self.on_lost(places)
        elif self.txn is not None:
            await self.txn.send_offsets(self.consumer)
        elif self.batch:
            await self.write_batch()

    async def on_lost(self, places: list[Any]) -> None:
        if self.shape.on_revoked == "nothing":
            return
        self.batch = [row for row in self.batch if row.place not in places]
        self.must_abort = True  # An open transaction may have results from these partitions.
        if self.shape.on_revoked == "drop_and_seek":
            await self.consumer.seek_to_committed(places)

    # -- errors ----------------------------------------------------------------------------------------------

    async def recover(self, error: BaseException) -> None:
        """React to an error, in one of the ways that this or an earlier manual suggests."""
        how = self.shape.recovery
        has_batch = bool(self.batch) and not self.shape.reads_inside
        await self.stage.sleep(0.03)

        if how == "keep" and has_batch and isinstance(error, OwnError):
            return  # The next transaction gets a larger batch.
        if how == "repeat" and has_batch and getattr(error, "abortable", False):
            for _ in range(3):
                with suppress(OwnError, StaleMember):
                    await self.write_batch()
                    return

        batch = self.batch
        self.batch = []
        # A program that also commits its skipped polls would choose to skip the dropped records.
        if self.shape.swallows_aborts and isinstance(error, OwnError) and self.shape.skips != "with_commit":
            return
        if how == "restart":
            raise OwnError from error
        if how == "only_poll" and isinstance(error, StaleMember):
            return
        await self.rewind(how, batch, error)

    async def rewind(self, how: str, batch: list[Row], error: BaseException) -> None:
        consumer = self.consumer
        places = await consumer.assignment()
        # After an interruption or a commit in doubt, only the group knows which records have committed.
        has_aborted = isinstance(error, OwnError) or (isinstance(error, RaftlogError) and error.abortable)

        if how == "seek_by_name":
            await consumer.seek_to_committed(places)
        elif how == "seek_each":
            for place in places:
                await consumer.seek(place, await consumer.committed(place) or 0)
        elif how == "seek_batch" and has_aborted and self.shape.on_revoked == "nothing":
            await self.rewind_batch(batch, places)
        else:
            await consumer.seek_to_committed()

    async def rewind_batch(self, batch: list[Row], places: list[Any]) -> None:
        """Go back to the first record of the batch in each partition, as programs for Kafka often do."""
        starts = {row.place: row.offset for row in reversed(batch) if row.place in places}
        for place, start in starts.items():
            # The partition may have been with another member since this consumer read it.
            committed = await self.consumer.committed(place) or 0
            await self.consumer.seek(place, max(start, committed))


async def run_with_auto_commit(log: Any, topics: list[str]) -> None:
    """Try a transaction that spans an automatic commit, and then follow the advice of its error."""
    try:
        async with (
            log.consumer(topics, group=GROUP, auto_commit=True) as consumer,
            log.producer(transactional_id="first version") as producer,
        ):
            await consumer.poll(10, max_records=READ_RECORDS)
            await consumer.pause()
            await consumer.poll(AUTO_COMMIT_S + 0.5)
            async with producer.transaction() as txn:
                await txn.send_offsets(consumer)
    except ConfigError as error:
        for topic, partition, offset in error.offsets:
            await log.reset_offsets(GROUP, topic, {(topic, partition): offset})


class Processor(Program):
    """Lets ``log.process`` run the loop."""

    async def run(self) -> None:
        async def copy(record: Any) -> bytes:
            await self.compute()
            return record.value

        consumer = {"session_timeout_ms": SESSION_TIMEOUT_MS}
        async with self.log.process(self.job.topics, OUTPUT, GROUP, copy, consumer=consumer):
            while not self.is_stopping:
                await self.stage.sleep(WAIT_S)
