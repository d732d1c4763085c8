"""``ray.cancel`` on an async actor that is writing transactions."""

import asyncio
import itertools
import random
import threading

import pytest
import ray
from ray_nodes import values_of
from waiting import PATIENCE_S

from raftlog import aio
from raftlog.errors import AlreadyCommitted

ROUNDS = 20


@ray.remote(num_cpus=0)
class Bookkeeper:
    """Writes consecutive numbers, and repeats a number unless it is told that the number has committed."""

    def __init__(self, bootstrap):
        self.bootstrap = bootstrap
        self.producer = None
        self.number = 0
        self.reports = 0
        self.has_written = asyncio.Event()

    async def write(self, count=None):
        if self.producer is None:
            self.log = aio.Log(self.bootstrap)
            self.producer = self.log.producer(transactional_id="bookkeeper")
        for _ in itertools.islice(itertools.count(), count):
            try:
                async with self.producer.transaction() as txn:
                    await txn.send("ledger", str(self.number))
            except AlreadyCommitted:
                self.reports += 1
            self.number += 1
            self.has_written.set()
        return self.number, self.reports

    async def until_written(self):
        self.has_written.clear()
        await self.has_written.wait()


def test_a_cancelled_actor_keeps_its_producer_and_writes_nothing_twice(log):
    log.create_topic("ledger")
    actor = Bookkeeper.remote(log.bootstrap)
    rng = random.Random(1)
    for _ in range(ROUNDS):
        writing = actor.write.remote()
        ray.get(actor.until_written.remote(), timeout=PATIENCE_S)
        threading.Event().wait(rng.uniform(0, 0.01))  # This varies where in a transaction the cancel arrives.
        ray.cancel(writing)
        with pytest.raises(ray.exceptions.TaskCancelledError):
            ray.get(writing, timeout=PATIENCE_S)

    count, reports = ray.get(actor.write.remote(2), timeout=PATIENCE_S)
    assert values_of(log, "ledger") == [b"%d" % number for number in range(count)]
    assert reports > 0, "some cancellations should have come after the commit request"
