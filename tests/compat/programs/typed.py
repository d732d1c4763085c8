"""A user's program, for mypy and pyright in their strict modes. It is checked, not run.

A line that ends with ``# wrong`` has to be reported, and no other.
"""

from __future__ import annotations

import json
from typing import Any, assert_type

import pydantic
import ray

import raftlog
import raftlog.aio
from raftlog.errors import TaskFailed
from raftlog.testing import LocalCluster


class Order(pydantic.BaseModel):
    amount: int


ORDERS = raftlog.serde.pydantic(Order)


def to_invoice(record: raftlog.Record) -> bytes:
    return b"invoice for " + record.value


def amount_of(record: raftlog.Record[Order]) -> int:
    return record.value.amount


def render(task: raftlog.Task[bytes]) -> str:
    return task.value.decode()


def count(day: str) -> int:
    return len(day)


def load(day: str) -> Order:
    return Order(amount=len(day))


def write(log: raftlog.Log) -> int:
    log.create_topic("orders", partitions=6, exist_ok=True)
    with log.producer(value_serializer=ORDERS) as producer:
        delivery = producer.send("orders", Order(amount=12), key=b"customer-7")
        assert_type(delivery.ref, ray.ObjectRef[raftlog.RecordMetadata])
        return delivery.result().offset


def read(log: raftlog.Log) -> None:
    with log.consumer("orders", group="billing") as consumer:
        for record in consumer.records(until="end"):
            if record.value is not None:
                print(record.value.decode(), to_invoice(record))
            amount_of(record)  # wrong
    with log.consumer("orders", value_deserializer=ORDERS) as orders:
        print(sum(map(amount_of, orders.poll())), [record.value.amount for record in orders])
        print(orders.poll()[0].value.amuont)  # wrong
    print(log.consumer("orders", value_deserializer=json.loads).poll()[0].value["amount"])
    print(log.consumer("orders", value_deserializer=bytes.decode).poll()[0].value + b"!")  # wrong
    log.consumer("orders", grup="billing")  # wrong
    log.process("orders", "invoices", "billing", to_invoice, until="end").wait()


def work(log: raftlog.Log) -> int:
    videos = log.queue("videos")
    videos.work(render)
    for task in videos:
        with task:
            task.result = task.value.upper()
    print(videos.result(videos.put(b"cat.mp4")) + "!")  # wrong
    orders = log.queue("orders", serde=ORDERS)
    orders.work(render)  # wrong
    try:
        return orders.result(orders.put(Order(amount=1))).amount
    except TaskFailed:
        return orders.take()[0].value.amount


def steps(log: raftlog.Log) -> None:
    with log.run("nightly") as run:
        assert_type(run.step("count", count, "monday"), int)
        print(run.step("load", load, "monday")["amount"])  # The result passes through JSON, so it is a dict.
        run.step("count again", count, 7)  # wrong
    with log.run("typed", ORDERS) as typed:
        print(typed.step("load", load, day="monday").amuont)  # wrong


async def count_later(day: str) -> int:
    return len(day)


async def with_await() -> int:
    log = await raftlog.aio.connect()
    async with log.consumer("orders", value_deserializer=ORDERS) as consumer:
        async for record in consumer:
            print(amount_of(record), record.value.amuont)  # wrong
        print((await consumer.poll())[0].value + 1)  # wrong
    async with log.run("nightly") as run:
        assert_type(await run.step("later", count_later, "monday"), int)
        assert_type(await run.step("now", count, "monday"), int)
    queue = log.queue("orders", serde=ORDERS)
    async for task in queue:
        render(task)  # wrong
    return (await queue.result("id")).amount


def as_for_the_first_release(
    consumer: raftlog.Consumer, queue: raftlog.Queue, record: raftlog.Record, settings: dict[str, Any]
) -> None:
    """Code that writes ``Consumer`` without a type parameter, as in the first release, must still type-check.

    Such code may use the values in any way, and may be passed a ``Consumer[Order]``.
    """
    print(record.value["amount"] + 1, record.value.amount, json.loads(record.value), queue.result("id").url)
    amount = record.value["amount"]
    for each in [
        *record.value,
        *queue.result("id"),
        queue.result("id")["frames"] * 2,
        queue.result("id") + 1,
    ]:
        print(each, amount)
    order: Order = consumer.poll()[0].value
    with LocalCluster() as cluster:
        log = cluster.log
        typed = log.consumer("orders", value_deserializer=ORDERS)
        as_for_the_first_release(typed, log.queue("videos"), typed.poll()[0], {"order": order})
        print(log.consumer("orders", **settings).poll())


def datasets(log: raftlog.Log) -> None:
    orders = raftlog.read_topic("orders", schema=Order, log=log)
    raftlog.write_topic(orders, "copies", log=log)
    for batch in raftlog.stream("orders", group="nightly", log=log):
        print(batch)
