"""Tests for the order in which sends go into a full buffer, against fake brokers."""

import asyncio
import random
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from waiting import PATIENCE_S

from raftlog.client.producer.waiting_line import HOLD_S, LISTED_KEYS_MAX
from raftlog.errors import BufferFull, Closed, RequestTimeout
from tests.client.fake_cluster import TOPIC, SimWorld
from tests.client.real_world import RealWorld, wait_until

KIB = 1024
SMALL_BUFFER = {"buffer_bytes": 64 * KIB, "batch_bytes": 4 * KIB, "compression": "none"}


def value(number: int, size: int = 0) -> bytes:
    return b"%06d" % number + bytes(size)


def numbers_in(partition) -> list[int]:
    return [int(written[:6]) for written in partition.values()]


async def send_in_any_way(producer, rng: random.Random, number: int, key: bytes) -> None:
    record = value(number, rng.randrange(20 * KIB))
    match rng.choice(["send", "send", "list", "generator"]):
        case "send":
            await producer.send(TOPIC, record, key)
        case "list":
            await producer.send_batch(TOPIC, [record], [key])
        case "generator":
            await producer.send_batch(TOPIC, iter([record]), iter([key]))


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.quick_cases("0")
def test_each_key_keeps_the_order_of_its_calls(world: SimWorld, seed: int) -> None:
    """The calls begin during the topic's lookup and afterwards, and some of them are cancelled."""
    (partition,) = world.cluster.create(TOPIC)
    rng = random.Random(seed)
    keys = [rng.choice([b"a", b"b", b"c"]) for _ in range(200)]

    async def work() -> list[int]:
        async with world.log() as log, log.producer(**SMALL_BUFFER) as producer:
            calls = []
            for number, key in enumerate(keys):
                calls.append(asyncio.create_task(send_in_any_way(producer, rng, number, key)))
                if rng.random() < 0.1:
                    rng.choice(calls).cancel()
                if rng.random() < 0.3:
                    await asyncio.sleep(rng.choice([0, 0, 0.001]))
            await asyncio.wait(calls)
            assert not producer._core.accumulator.line.places
        return [number for number, call in enumerate(calls) if not call.cancelled() and not call.result()]

    sent = world.run(work())

    written = numbers_in(partition)
    assert sorted(written) == sent, "a cancelled call must write nothing"
    for key in set(keys):
        assert [n for n in written if keys[n] == key] == [n for n in sent if keys[n] == key]


def test_a_send_that_times_out_is_never_written(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    rng = random.Random(1)
    sent = []

    async def send(producer, number: int) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(rng.uniform(0, 0.02)):
                await producer.send(TOPIC, value(number, 10 * KIB))
            sent.append(number)

    async def work() -> None:
        async with world.log() as log, log.producer(**SMALL_BUFFER) as producer:
            await asyncio.gather(*(send(producer, number) for number in range(200)))

    world.run(work())
    assert 10 < len(sent) < 200
    assert sorted(numbers_in(partition)) == sorted(sent)


def test_a_batch_with_many_keys_is_not_passed_by_one_of_them(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)
    count = 2 * LISTED_KEYS_MAX

    async def work() -> None:
        async with world.log() as log, log.producer(**SMALL_BUFFER) as producer:
            await producer.send(TOPIC, value(0))
            values = [value(number, 100) for number in range(1, count)]
            await asyncio.gather(
                producer.send_batch(TOPIC, values, list(range(1, count))),
                producer.send(TOPIC, value(count), key=count - 1),
            )

    world.run(work())
    assert numbers_in(partition) == list(range(count + 1))


def test_an_iterator_that_fits_is_not_passed_by_a_send_from_the_time_of_its_lookup(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(buffer_bytes=64 * KIB) as producer:
            values = (value(number, KIB) for number in range(300))  # several chunks, which compress well
            await asyncio.gather(
                producer.send_batch(TOPIC, values, iter(["k"] * 300)), producer.send(TOPIC, value(300), "k")
            )

    world.run(work())
    assert numbers_in(partition) == list(range(301))


def test_small_records_pass_a_large_one_only_until_it_would_fit(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def flood(producer) -> None:
        for number in range(1, 1000):
            await producer.send(TOPIC, value(number, KIB))

    async def work() -> None:
        async with world.log() as log, log.producer(**SMALL_BUFFER) as producer:
            await producer.send(TOPIC, value(0))
            await asyncio.gather(flood(producer), producer.send(TOPIC, value(9999, 30 * KIB)))

    world.run(work())
    assert numbers_in(partition).index(9999) < 64 + 30, "only the buffer and the record's own size come first"


def test_a_long_batch_takes_turns_with_other_sends(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(**SMALL_BUFFER) as producer:
            await producer.send(TOPIC, value(0))
            long_batch = producer.send_batch(TOPIC, [value(1, KIB)] * 1000)
            await asyncio.gather(long_batch, producer.send(TOPIC, value(2, 10 * KIB)))

    world.run(work())
    assert numbers_in(partition).index(2) < 200


def test_a_batch_does_not_time_out_while_an_earlier_one_of_its_key_advances(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> float:
        async with world.log() as log:
            await log.describe_topic(TOPIC)
            async with log.producer(max_block_ms=20, **SMALL_BUFFER) as producer:
                began = world.loop.time()
                batches = [[value(number, 3 * KIB)] * 1000 for number in (1, 2)]
                await asyncio.gather(*(producer.send_batch(TOPIC, rows, ["k"] * 1000) for rows in batches))
                return world.loop.time() - began

    assert world.run(work()) > 0.05
    assert numbers_in(partition) == [1] * 1000 + [2] * 1000


def test_tasks_with_one_key_stop_queueing_once_the_buffer_has_room(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def flood(producer) -> None:
        for number in range(300):
            await producer.send(TOPIC, value(number), key="k")

    async def work() -> int:
        async with world.log() as log, log.producer() as producer:
            await asyncio.gather(*(flood(producer) for _ in range(5)))  # All wait for the lookup at first.
            return next(producer._core.accumulator.line._numbers)

    assert world.run(work()) < 20


@pytest.mark.parametrize("call", ["send", "send_batch"])
def test_healthy_partitions_do_not_wait_for_a_record_that_cannot_fit(world: SimWorld, call: str) -> None:
    down, _ = world.cluster.create(TOPIC, 2)

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer(**SMALL_BUFFER | {"batch_bytes": 32 * KIB})
            await (await producer.send(TOPIC, b"", partition=1))
            world.cluster.move(down, None)
            await producer.send(TOPIC, bytes(50 * KIB), "stuck", partition=0)
            count = 2 * LISTED_KEYS_MAX
            if call == "send":
                large = asyncio.create_task(producer.send(TOPIC, bytes(20 * KIB), "large", partition=1))
            else:
                large = asyncio.create_task(
                    producer.send_batch(TOPIC, [bytes(20)] * count, ["large"] * count, 1)
                )

            for _ in range(10):
                await asyncio.sleep(0.5)
                began = world.loop.time()
                await producer.send(TOPIC, bytes(KIB), "small", partition=1)
                await producer.send_batch(TOPIC, [bytes(KIB)], ["small"], partition=1)
                assert world.loop.time() == began

            assert not large.done()
            world.cluster.move(down, 0)
            await large
            await producer.close()

    world.run(work())


def test_a_hold_ends_if_the_records_that_passed_are_stuck(world: SimWorld) -> None:
    first, second, _ = world.cluster.create(TOPIC, 3)

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer(**SMALL_BUFFER)
            await (await producer.send(TOPIC, b"", partition=2))
            world.cluster.move(first, None)
            world.cluster.move(second, None)
            ahead = await producer.send(TOPIC, bytes(30 * KIB), partition=0)
            large = asyncio.create_task(producer.send(TOPIC, bytes(40 * KIB), "large", partition=2))
            await asyncio.sleep(0.01)
            await producer.send(TOPIC, bytes(30 * KIB), partition=1)  # passes the large record
            world.cluster.move(first, 0)
            await ahead

            began = world.loop.time()
            for _ in range(20):
                await producer.send(TOPIC, bytes(KIB), partition=2)
            assert 0 < world.loop.time() - began < 1.5 * HOLD_S

            world.cluster.move(second, 0)
            await large
            await producer.close()

    world.run(work())


@pytest.mark.parametrize("ending", ["cancelled", "expired"])
def test_a_waiter_that_gives_up_frees_its_place(world: SimWorld, ending: str) -> None:
    down, healthy = world.cluster.create(TOPIC, 2)

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer(max_block_ms=2000, **SMALL_BUFFER)
            await (await producer.send(TOPIC, value(0), partition=1))
            world.cluster.move(down, None)
            await producer.send(TOPIC, bytes(50 * KIB), partition=0)
            large = asyncio.create_task(producer.send(TOPIC, value(1, 20 * KIB), "k", partition=1))
            await asyncio.sleep(1)
            follower = asyncio.create_task(producer.send(TOPIC, value(2), "k", partition=1))
            await asyncio.sleep(0.5)
            assert not follower.done()

            if ending == "cancelled":
                large.cancel()
            await (await follower)
            assert large.cancelled() or isinstance(large.exception(), BufferFull)
            world.cluster.move(down, 0)
            await producer.close()

    world.run(work())
    assert numbers_in(healthy) == [0, 2]


def test_closing_the_producer_ends_every_wait(world: SimWorld) -> None:
    (partition,) = world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log:
            producer = log.producer(**SMALL_BUFFER)
            await (await producer.send(TOPIC, b""))
            world.cluster.move(partition, None)
            calls = [asyncio.create_task(producer.send(TOPIC, bytes(40 * KIB), "k")) for _ in range(4)]
            await asyncio.sleep(1)
            with pytest.raises(RequestTimeout):
                await producer.close(timeout=0.1)
            assert [type(call.exception()) for call in calls[1:]] == [Closed] * 3

    world.run(work())


# -- threads -------------------------------------------------------------------------------------------------


class BlockedThread:
    """A blocking producer in which one thread waits for room, because a partition is down."""

    def __init__(self, world: RealWorld) -> None:
        self.world = world
        self.down, self.healthy = world.do(world.cluster.create, TOPIC, 2)
        self.producer = world.log.producer(**SMALL_BUFFER)
        self.producer.send(TOPIC, value(0), partition=1).result(PATIENCE_S)
        world.do(world.cluster.move, self.down, None)
        self.producer.send(TOPIC, bytes(50 * KIB), partition=0)
        self.threads: list[threading.Thread] = []
        self.start_waiting(value(1, 20 * KIB))

    def send(self, record: bytes):
        return self.producer.send(TOPIC, record, "k", partition=1)

    def start_waiting(self, record: bytes) -> None:
        self.threads.append(threading.Thread(target=self.send, args=(record,)))
        self.threads[-1].start()
        wait_until(lambda: len(self.producer._core.accumulator.line.places) == len(self.threads))

    def finish(self) -> list[int]:
        self.world.do(self.world.cluster.move, self.down, 0)
        for thread in self.threads:
            thread.join(PATIENCE_S)
        self.producer.close(PATIENCE_S)
        return numbers_in(self.healthy)


@pytest.fixture
def blocked() -> Iterator[BlockedThread]:
    world = RealWorld()
    yield BlockedThread(world)
    world.close()


@pytest.mark.slow
def test_threads_keep_the_order_of_a_key(blocked: BlockedThread) -> None:
    blocked.start_waiting(value(2))
    blocked.start_waiting(value(3))
    assert blocked.finish() == [0, 1, 2, 3]


@pytest.mark.slow
def test_a_callback_passes_a_waiting_thread(blocked: BlockedThread) -> None:
    producer = blocked.producer

    def send_with_callback() -> None:
        producer.send(TOPIC, value(2), "other", partition=1).add_done_callback(
            lambda _: blocked.send(value(3))
        )

    producer._io.call_soon(send_with_callback)
    wait_until(lambda: len(blocked.healthy.values()) == 3)
    assert blocked.finish() == [0, 2, 3, 1]


@pytest.mark.slow
def test_a_signal_handler_passes_a_waiting_thread(blocked: BlockedThread) -> None:
    previous = signal.signal(signal.SIGUSR1, lambda number, frame: blocked.send(value(2)))
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert blocked.finish() == [0, 2, 1]
