"""A program as it was written for release 0.1.0. It changes only by a changelog's upgrade steps."""

from __future__ import annotations

import asyncio
import sys

import raftlog
import raftlog.aio
from raftlog.errors import TopicExists
from raftlog.testing import LocalCluster


def celsius(record: raftlog.Record) -> float:
    return float(record.value["celsius"])


def shout(record: raftlog.Record) -> raftlog.Output:
    return raftlog.Output(record.value.upper(), record.key)


def values(log: raftlog.Log, topic: str) -> list[bytes]:
    with log.consumer(topic) as consumer:
        return sorted(record.value for record in consumer.records(until="end"))


def records(log: raftlog.Log) -> None:
    with log.producer(value_serializer=raftlog.serde.json, linger_ms=0) as producer:
        offsets = [producer.send("readings", {"celsius": each}).result().offset for each in (18, 24)]
    assert offsets == [0, 1]
    with log.consumer("readings", group="weather", value_deserializer=raftlog.serde.json) as consumer:
        assert [celsius(record) for record in consumer.records(until="end")] == [18, 24]
        consumer.commit()
        assert consumer.committed(("readings", 0)) == 2


def transactions(log: raftlog.Log) -> None:
    with log.producer(transactional_id="words") as producer:
        with producer.transaction():
            producer.send("words", b"kept", key=b"a")
        try:
            with producer.transaction():
                producer.send("words", b"aborted", key=b"a")
                raise KeyError
        except KeyError:
            pass
    log.process("words", "shouts", group="shouting", fn=shout, until="end").wait()
    assert values(log, "shouts") == [b"KEPT"]


def tasks(log: raftlog.Log) -> None:
    with log.queue("videos") as queue:
        task_id = queue.put(b"cat.mp4")
        for task in queue.take(timeout=600):
            with task:
                task.result = task.value.upper()
        assert queue.result(task_id) == b"CAT.MP4"
    run_nightly(log, "first")
    run_nightly(log, "second")


def run_nightly(log: raftlog.Log, text: str) -> None:
    with log.run("nightly") as run:
        assert run.step("name", lambda: text.upper()) == "FIRST"


def tables(log: raftlog.Log) -> None:
    log.create_topic("prices", config={"cleanup.policy": "compact"})
    with log.producer() as producer:
        sent = producer.send("prices", b"12", key=b"tea")
    with log.table("prices") as prices:
        prices.catch_up(sent.result())
        assert prices[b"tea"] == b"12"


async def with_await(log: raftlog.Log) -> None:
    async with raftlog.aio.Log(log.bootstrap) as same, same.consumer("shouts") as consumer:
        assert [record.value async for record in consumer.records(until="end")] == [b"KEPT"]


def main(log: raftlog.Log) -> None:
    for topic in ("readings", "words", "shouts", "videos"):
        log.create_topic(topic, partitions=1)
    try:
        log.create_topic("words")
    except TopicExists:
        assert len(log.describe_topic("words").partitions) == 1
    else:
        raise AssertionError("it was created twice")
    records(log)
    transactions(log)
    tasks(log)
    tables(log)
    asyncio.run(with_await(log))
    print("all as in 0.1.0")


if __name__ == "__main__":
    if "--without-ray" in sys.argv:
        with LocalCluster() as cluster:
            main(cluster.log)
    else:
        main(raftlog.start())
