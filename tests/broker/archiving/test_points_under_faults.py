"""Each restore point has exactly what was committed at its cut, long after the cluster has deleted it.

Writers commit or abort numbered transactions, each with a record in an ordinary topic, in a compacted one and
in one with a short retention, while brokers are killed. The cluster is then restored to one point after
another, in a random order and in the same archive, so every restore also has to preserve the other points.
"""

import asyncio
import itertools
import math
import random
from dataclasses import dataclass, field

import pytest

from raftlog import aio
from raftlog.archive import point_expiry
from raftlog.archive.cuts import cut_name
from raftlog.archive.points import resolve_point
from raftlog.archive.records import read_batches
from raftlog.archive.topics import ArchivedTopics
from raftlog.broker.recovery.from_archive.point_check import verify_point
from raftlog.errors import RaftlogError
from raftlog.record.codec import decode_batch
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.broker.archiving.archive_kit import Site, close_clusters  # noqa: F401

pytestmark = pytest.mark.usefixtures("close_clusters")

SEGMENT = {"segment_bytes": 64 << 10}
TOPICS = {
    "all": SEGMENT | {"local_retention_bytes": 0},
    "latest": SEGMENT | {"cleanup_policy": "compact"},
    "recent": SEGMENT | {"retention_bytes": 200_000},
}
WRITERS = 2


@dataclass
class History:
    """When the commit of each transaction began, and when it was acknowledged."""

    began_ms: dict[int, int] = field(default_factory=dict)
    acknowledged_ms: dict[int, int] = field(default_factory=dict)
    is_over: bool = False


def key_of(number):
    return b"%d" % (number % (5 * WRITERS))


def row_of(record):
    return record.offset, int(record.value[:8])


async def write(site, log, history, writer, rng):
    numbers = itertools.count(writer, WRITERS)
    settings = {"transactional_id": f"writer-{writer}", "linger_ms": 0, "transaction_timeout_ms": 10_000}
    while not history.is_over:
        try:
            async with log.producer(**settings) as producer:
                while not history.is_over:
                    number = next(numbers)
                    async with producer.transaction():
                        for topic in TOPICS:
                            await producer.send(
                                topic, b"%8d" % number + rng.randbytes(8000), key=key_of(number)
                            )
                            await asyncio.sleep(rng.uniform(0, 0.2))
                        if rng.random() < 0.2:
                            raise RaftlogError("this transaction is aborted")
                        history.began_ms[number] = site.now_ms()
                    history.acknowledged_ms[number] = site.now_ms()
        except RaftlogError:
            await asyncio.sleep(0.1)


async def work(site, history, rng):
    async with aio.Log(site.cluster.bootstrap, lambda _: site.cluster.client("writers")) as log:
        await asyncio.gather(*(write(site, log, history, each, rng) for each in range(WRITERS)))


async def read_cluster(log):
    found = {}
    for topic in TOPICS:
        async with log.consumer(topic) as consumer:
            found[topic] = [row_of(record) async for record in consumer.records(until="end")]
    return found


async def read_archive(bucket, number):
    archived, found = await ArchivedTopics.read(bucket, (await resolve_point(bucket, number, 0))[1]), {}
    for topic in TOPICS:
        partition = await archived.partition(archived.topic(topic), 0, "read_committed")
        found[topic] = [
            row_of(record)
            async for batch in read_batches(bucket, partition)
            for record in decode_batch(batch.data, topic, 0)
        ]
    return found


def check(found, committed, history, began_ms, ended_ms, restores=0):
    """Check the records of a cut that was taken between these times against all committed ones."""
    numbers = {number for _, number in found["all"]}
    assert found["all"] == [row for row in committed if row[1] in numbers]
    assert numbers >= {number for number, at_ms in history.acknowledged_ms.items() if at_ms < began_ms}
    assert all(history.began_ms.get(number, math.inf) <= ended_ms for number in numbers)
    latest = {key_of(number): number for _, number in found["latest"]}
    assert latest == {key_of(number): number for number in sorted(numbers)}
    assert {number for _, number in found["latest"]} <= numbers
    # The gap in the offsets takes about 13 KB for each restore so far, and counts towards retention_bytes.
    assert len(found["recent"]) >= min(len(numbers), 10 if restores <= 4 else 1)
    for writer in range(WRITERS):
        ever, then, recent = (
            [number for _, number in rows if number % WRITERS == writer]
            for rows in (committed, found["all"], found["recent"])
        )
        assert then == ever[: len(then)]
        assert recent == then[len(then) - len(recent) :]


def run_with_faults(site, rng):
    history, cluster, loop = History(), site.cluster, site.cluster.loop
    writers = loop.run_as("writers", work(site, history, rng))
    for number in range(4):
        loop.run_for(rng.uniform(4, 12))
        leader = next(at for at, each in cluster.brokers.items() if each.metadata.replica.staged is not None)
        victim = rng.choice([leader, *cluster.brokers]) if number else leader
        cluster.kill_broker(victim)
        site.ask(lambda log, name=f"point-{number}": log.mark_point(name))
        cluster.start_broker(victim)
        cluster.exchange_addresses()
    history.is_over = True
    loop.run_until(writers.done, 120.0)
    writers.result()
    loop.run_for(KEPT_S)
    return history


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_each_point_restores_exactly_what_was_committed_at_its_cut(seed):
    rng = random.Random(seed)
    # An election takes much of a shortened hour, and its grace period would keep almost every cut.
    with hurried([*UPKEEP, (point_expiry, "GRACE_HOURS", 0)]):
        site = Site(seed, 3, storage={"volumes_per_bundle": 2, "volume_list_length": 4})
        for topic, config in TOPICS.items():
            site.create(topic, **config)
        if seed % 2:
            site.ask(lambda log: log.keep_points("1d"))
        history = run_with_faults(site, rng)
        final = site.ask(read_cluster)
        assert max(len(final["latest"]), len(final["recent"])) < len(final["all"]) / 2
        for topic in TOPICS:
            site.ask(lambda log, topic=topic: log.delete_topic(topic))
        site.cluster.loop.run_for(3 * KEPT_S)
        points = site.ask(lambda log: log.points("all"))
        assert len(points) > 4 if seed % 2 else len(points) == 4
        rng.shuffle(points)
        for restores, point in enumerate(points, 1):
            assert not site.run(verify_point(site.bucket, point.cut, 0, all_data=True)).problems
            bounds = point.time_ms, site.store.objects[site.path(cut_name(point.cut))][1]
            archived = site.run(read_archive(site.bucket, point.cut))
            check(archived, final["all"], history, *bounds)
            site = site.next()
            site.restore(point.cut)
            site.cluster.loop.run_for(2 * KEPT_S)  # Open transactions time out, and the archive is cleaned.
            restored = site.ask(read_cluster)
            check(restored, final["all"], history, *bounds, restores)
            assert restored["all"] == archived["all"]
