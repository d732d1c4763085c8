"""Idioms from other Kafka clients are accepted where their meaning is clear, and otherwise rejected with a
hint.
"""

from typing import Any

import pytest

from raftlog import aio
from raftlog.errors import ConfigError, InvalidRecord, InvalidTransaction, RaftlogError, UnknownPartition
from raftlog.record.types import TopicPartition
from tests.client.consumer_kit import TOPIC, consume, fill, numbered, poll_all, values
from tests.client.fake_cluster import SimWorld
from tests.client.transaction_kit import TransactionWorld

FIRST, SECOND = TopicPartition(TOPIC, 0), TopicPartition(TOPIC, 1)


@pytest.mark.parametrize(
    ("given", "paused"),
    [
        ((), {FIRST, SECOND}),
        ((FIRST,), {FIRST}),
        ((FIRST, (TOPIC, 1)), {FIRST, SECOND}),
        (([FIRST],), {FIRST}),
        (({FIRST, SECOND},), {FIRST, SECOND}),
        (((FIRST, SECOND),), {FIRST, SECOND}),
        (([],), set()),
    ],
)
def test_partitions_can_be_passed_as_arguments_or_as_a_list(
    world: SimWorld, given: tuple[Any, ...], paused: set[TopicPartition]
) -> None:
    for partition in world.cluster.create(TOPIC, 2):
        fill(partition, 0, 10)

    async def work(consumer: aio.Consumer) -> None:
        await consumer.pause(*given)
        left = {FIRST, SECOND} - paused
        got = await poll_all(consumer, 10 * len(left))
        assert {TopicPartition(each.topic, each.partition) for each in got} == left
        await consumer.seek_to_beginning(*given)
        await consumer.resume(*given)
        assert sorted(values(await poll_all(consumer, 10 * len(paused)))) == sorted(
            numbered(0, 10) * len(paused)
        )

    consume(world, work)


@pytest.mark.parametrize("wrong", [TOPIC, "t0", 0, None, (TOPIC,), (0, TOPIC), (TOPIC, "0"), (TOPIC, 0, 17)])
def test_invalid_partition_is_shown_in_the_error(world: SimWorld, wrong: Any) -> None:
    world.cluster.create(TOPIC)

    async def work(consumer: aio.Consumer) -> None:
        for call in (
            consumer.position(wrong),
            consumer.seek(wrong, 0),
            consumer.pause(wrong),
            consumer.seek_to_time(0, wrong),
        ):
            with pytest.raises(ConfigError, match=r"a partition must be a \(topic, number\) pair, got "):
                await call

    consume(world, work)


@pytest.mark.parametrize(
    ("arguments", "error", "words"),
    [
        ({"partition": "0"}, UnknownPartition, "no partition '0'"),
        ({"partition": [0]}, UnknownPartition, r"no partition \[0\]"),
        ({"value": 7}, InvalidRecord, "got int .*a serializer"),
        ({"key": 0.5}, InvalidRecord, "key must be bytes, a string, an integer or a UUID, got float"),
        ({"timestamp_ms": 1.5}, InvalidRecord, "integer of milliseconds, got 1.5"),
        ({"headers": {"h": 1}}, InvalidRecord, "header value must be bytes, a string or None, not int"),
        ({"headers": ("id", "42")}, InvalidRecord, "pairs"),
        ({"headers": {"h": "\ud800"}}, InvalidRecord, "cannot encode"),
    ],
)
def test_error_advice_matches_the_invalid_argument(
    world: SimWorld, arguments: dict[str, Any], error: type[RaftlogError], words: str
) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer() as producer:
            with pytest.raises(error, match=words) as caught:
                await producer.send(TOPIC, **{"value": b"v", **arguments})
            assert ("serializer" in str(caught.value)) == ("serializer" in words)

    world.run(work())


def test_serializer_that_does_not_return_bytes_is_rejected(world: SimWorld) -> None:
    world.cluster.create(TOPIC)

    async def work() -> None:
        async with world.log() as log, log.producer(value_serializer=str) as producer:
            with pytest.raises(InvalidRecord, match=r"serialised value must be bytes or None, not str$"):
                await producer.send(TOPIC, 17)

    world.run(work())


def test_offsets_in_another_form_are_refused() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with (
                world.log() as log,
                log.consumer(TOPIC, group="g") as consumer,
                log.producer(transactional_id="t") as producer,
            ):
                for wrong in ([FIRST], {TOPIC: 7}, FIRST):
                    for call in (consumer.commit(wrong), log.commit_offsets("h", wrong)):  # type: ignore[arg-type]
                        with pytest.raises(ConfigError, match=r"\(topic, (partition|number)\)"):
                            await call
                await consumer.commit({FIRST: 7000})  # as in Kafka, the offset is not validated
                assert await consumer.committed(FIRST) == 7000
                with pytest.raises(InvalidTransaction, match=r"begin one with producer\.transaction\(\)"):
                    await producer.send(TOPIC, b"v")
                with pytest.raises(ConfigError, match="send_offsets expects the consumer"):
                    async with producer.transaction() as txn:
                        await txn.send_offsets({FIRST: 3})  # type: ignore[arg-type]

        world.run(work())
