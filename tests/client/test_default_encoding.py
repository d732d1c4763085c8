"""Tests that every handle, blocking or not, takes strings, integers and dicts without a serializer."""

import asyncio

import pandas as pd
import pydantic
import pytest

import raftlog
from raftlog import aio, serde
from raftlog.errors import InvalidRecord
from raftlog.testing import LocalCluster
from tests.client.fake_cluster import TOPIC, SimWorld

pytestmark = pytest.mark.slow


class Order(pydantic.BaseModel):
    n: int


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def log(cluster):
    return cluster.log


@pytest.fixture
def topic(log, request):
    log.create_topic(name := request.node.name[:60], partitions=1)
    return name


def read(log, topic):
    with log.consumer(topic) as consumer:
        return [(each.key, each.value) for each in consumer.records(until="end")]


def reused_dict():
    value = {}
    for value["n"] in range(2):
        yield value


def test_producers_blocks_and_transactions(log, topic):
    with log.producer() as producer:
        producer.send(topic, "text", key="k")
        producer.send_batch(topic, reused_dict(), keys=[7, "8"])
    with log.once(topic) as txn:
        txn.send(topic, Order(n=2), key=0)
    with log.producer(transactional_id=topic) as producer, producer.transaction() as txn:
        txn.send_batch(topic, [[3], None], keys=range(2))
    assert read(log, topic) == [
        *((b"k", b"text"), (b"7", b'{"n":0}'), (b"8", b'{"n":1}')),
        *((b"0", b'{"n":2}'), (b"0", b"[3]"), (b"1", None)),
    ]
    with log.table(topic) as table:
        assert (table["k"], table.get(7), 8 in table, 1 in table) == (b"text", b'{"n":0}', True, False)


def test_a_serializer_still_gets_strings(log, topic):
    with log.producer(value_serializer=raftlog.serde.json, key_serializer=raftlog.serde.json) as producer:
        producer.send(topic, "text", key="k")
        producer.send_batch(topic, iter(["text"]), ["k"])
    assert read(log, topic) == [(b'"k"', b'"text"')] * 2


def test_what_is_not_a_list_of_records_is_rejected(log, topic):
    frame = pd.DataFrame({"n": [1]})
    with log.producer() as producer, log.queue(topic) as queue:
        for keys in (frame, bytearray(b"k")):
            with pytest.raises(InvalidRecord, match="one item per record"):
                producer.send_batch(topic, ["v"], keys)
        for values, keys in ((frame, None), (frame[:0], None), (["v"], frame), (["v"], bytearray(b"k"))):
            with pytest.raises(InvalidRecord, match="one item per task"):
                queue.put_many(values, keys=keys)
        producer.send_batch(topic, frame.to_dict("records"))
    assert read(log, topic) == [(None, b'{"n":1}')]


def test_queues_and_their_results(log, topic):
    with log.queue(topic) as queue:
        ids = [*queue.put_many(reused_dict(), keys=["a", 7]), queue.put(Order(n=2), key=8, id="own")]
        keys = []
        while len(keys) < len(ids):
            for task in queue.take():
                keys.append(task.key)
                task.done({"twice": 2 * task.json()["n"]})
        assert keys == [b"a", b"7", b"8"]
        assert [queue.result(each) for each in ids] == [b'{"twice":%d}' % n for n in (0, 2, 4)]
    assert log.set_schedule(topic, "daily", {"n": 1}, every="1d").value == b'{"n":1}'


def test_a_result_of_process_is_encoded_before_the_next_call(log, topic):
    shared = {}

    def function(task):
        shared["n"] = task.json()["n"]
        task.result = shared

    with log.queue(topic) as queue:
        ids = queue.put_many(reused_dict())
        log.process(topic, None, "workers", function, order="none", until="end").wait()
        assert [queue.result(each) for each in ids] == [b'{"n":0}', b'{"n":1}']


def test_the_state_is_looked_up_by_an_integer(log, topic):
    def remember(record, state):
        state.value = record.json()

    with log.producer() as producer:
        producer.send(topic, {"n": 1}, key=7)
    log.process(topic, None, topic, remember, state=raftlog.State(), until="end").wait()
    with log.state(topic) as state:
        assert state[7] == state["7"] == {"n": 1}


def test_a_step_may_return_a_model(log):
    with log.run("steps") as run:
        assert [run.step("model", Order, n=1), run.step("text", str, 7)] == [{"n": 1}, "7"]


def test_the_asyncio_classes(cluster, topic):
    async def use():
        async with aio.Log(cluster.bootstrap) as log:
            async with log.queue(topic) as queue:
                await queue.put("task", key=1)
            async with log.once(topic) as txn:
                await txn.send(topic, {"n": 2}, key=2)
            async with log.table(topic) as table:
                return table[1], table["2"]

    assert asyncio.run(use()) == (b"task", b'{"n":2}')


class SizedReadings:
    """Has a length, but yields the same dict for each item, as some data sets do."""

    def __len__(self) -> int:
        return 5

    def __iter__(self):
        state = {}
        for step in range(5):
            state["step"] = step
            yield state


@pytest.mark.parametrize("has_serializer", [False, True])
@pytest.mark.parametrize("make", [SizedReadings, lambda: iter(SizedReadings())], ids=["sized", "generator"])
def test_send_batch_encodes_each_item_before_it_reads_the_next(world: SimWorld, make, has_serializer) -> None:
    world.cluster.create(TOPIC)
    settings = {"value_serializer": serde.json, "key_serializer": serde.json} if has_serializer else {}

    async def work() -> list:
        async with world.log() as log:
            async with log.producer(**settings) as producer:
                await producer.send_batch(TOPIC, make(), make() if has_serializer else None)
            return [record async for record in log.consumer(TOPIC).records(until="end")]

    records = world.run(work())
    expected = [b'{"step":%d}' % step for step in range(5)]
    assert [record.value for record in records] == expected
    assert [record.key for record in records] == (expected if has_serializer else [None] * 5)


def test_an_async_serde_is_rejected(log, topic):
    async def convert(value):
        return value

    with pytest.raises(raftlog.errors.ConfigError, match="a deserializer must be a regular function"):
        log.consumer(topic, value_deserializer=convert)
    with pytest.raises(raftlog.errors.ConfigError, match="a serializer must be a regular function"):
        log.producer(value_serializer=convert)
