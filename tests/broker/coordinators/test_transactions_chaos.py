"""Brokers are killed, lose power and are isolated during transactions. Each transaction must appear exactly
once in all of its partitions, together with its offsets, or in none of them.
"""

import asyncio
import random
from typing import Any

import pytest

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.errors import RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc import Request
from raftlog.net.rpc_groups import GroupOffset, OffsetFetchRequest, StageOffsetsRequest
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.net.rpc_transactions import (
    EndTransactionRequest,
    EnlistRequest,
    InitTransactionsRequest,
    ProducerIdentity,
)
from simulator.environment.disk import CrashMode
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.broker_kit import RAW, batch
from tests.broker.coordinators.coordination_kit import CoordinatedWorld

pytestmark = pytest.mark.slow

Place = tuple[bytes, int]
CALL_S = 2.0


class Caller:
    """Finds a partition's leader as a client does: it follows the hints in errors, or tries each broker in
    turn.
    """

    def __init__(self, world: CoordinatedWorld) -> None:
        self.world = world
        self.connections: dict[int, RpcConnection] = {}
        self.leaders: dict[Place, int] = {}

    async def connection(self, broker_id: int) -> RpcConnection:
        known = self.connections.get(broker_id)
        if known is None or known.closed:
            plan = self.world.cluster.plan
            local = LocalIdentity(plan.cluster_id, "client", -1, RAW)
            known = self.connections[broker_id] = await RpcConnection.open(
                self.world.cluster.runtime(RAW, RAW),
                broker_name(broker_id),
                PORT,
                local,
                plan.secret,
                timeout=1.0,
            )
        return known

    async def call(self, place: Place, request: Request[Any], payload: tuple[bytes, ...] = ()) -> Any:
        """Send a request, and retry until it succeeds or fails with an error that is not retriable."""
        broker_id = self.leaders.get(place, 0)
        while True:
            try:
                connection = await self.connection(broker_id)
                answer, _ = await connection.call(request, payload, timeout=CALL_S)
            except RaftlogError as error:
                if not error.retriable:
                    raise
                leader = error.details.get("leader")
                broker_id = (broker_id + 1) % 3 if leader is None or leader == broker_id else leader
                await asyncio.sleep(0.03)
            else:
                self.leaders[place] = broker_id
                return answer


class Producer:
    """A transactional producer. Each transaction writes to two partitions and to the producer's own group."""

    def __init__(self, world: CoordinatedWorld, name: str, timeout_ms: int) -> None:
        self.world = world
        self.name = name
        self.timeout_ms = timeout_ms
        self.caller = Caller(world)
        self.place = world.place(TRANSACTIONS_TOPIC, name)
        self.group_place = world.place(GROUPS_TOPIC, name)
        self.topic_id = world.topic_id
        self.outcomes: dict[int, bool | None] = {}
        """For each transaction's number, True if it committed, False if it aborted, and None if that is
        unknown.
        """
        self.who = ProducerIdentity(-1, -1)

    async def run(self, count: int) -> None:
        await self.init()
        for number in range(count):
            self.outcomes[number] = None
            try:
                await self.transact(number)
            except RaftlogError as error:
                if error.fatal:
                    await self.init()
                else:
                    await self.reset_group(number)

    async def init(self) -> None:
        request = InitTransactionsRequest(*self.place, self.name, self.timeout_ms)
        self.who = await self.caller.call(self.place, request)

    async def transact(self, number: int) -> None:
        producer_id, epoch = self.who.producer_id, self.who.epoch
        targets = [(self.topic_id, partition) for partition in (0, 1)]
        await self.caller.call(
            self.place, EnlistRequest(*self.place, self.name, producer_id, epoch, targets, [self.name])
        )
        value = f"{self.name} {number}".encode()
        encoded = batch(value, producer=producer_id, epoch=epoch, sequence=0, transactional=True)
        for target in targets:
            await self.caller.call(target, ProduceRequest([ProducePartition(*target)]), (encoded,))
        offsets = [GroupOffset(self.topic_id, 0, number + 1)]
        await self.caller.call(
            self.group_place,
            StageOffsetsRequest(*self.group_place, self.name, "", -1, producer_id, epoch, offsets),
        )
        await self.end(number, number % 4 != 3)

    async def end(self, number: int, commit: bool) -> None:
        request = EndTransactionRequest(*self.place, self.name, self.who.producer_id, self.who.epoch, commit)
        self.who = await self.caller.call(self.place, request)
        self.outcomes[number] = commit

    async def reset_group(self, number: int) -> None:
        try:
            await self.end(number, False)
        except RaftlogError:
            await self.init()


def hurt(world: CoordinatedWorld, rng: random.Random) -> None:
    """Kill, power off or isolate a random broker for a while."""
    victim = rng.randrange(3)
    how = rng.choice(["kill", "power", "cut off"])
    if how == "kill":
        world.cluster.kill_broker(victim)
    elif how == "power":
        world.cluster.cut_power(victim, CrashMode.RANDOM)
    else:
        world.isolate(victim)
    world.loop.run_for(rng.uniform(0.05, 2.5))
    if how == "cut off":
        world.cluster.network.heal()
    else:
        world.cluster.start_broker(victim)
        world.cluster.exchange_addresses()


def check(world: CoordinatedWorld, producers: list[Producer]) -> int:
    """Check all transactional guarantees, and return the number of committed transactions."""
    read = [world.read(partition) for partition in (0, 1)]
    for found in read:
        assert len(set(found)) == len(found), "a record was written twice"
    assert sorted(read[0]) == sorted(read[1]), "a transaction is visible in only one of its two partitions"
    for producer in producers:
        there = {number for number in producer.outcomes if f"{producer.name} {number}".encode() in read[0]}
        for number, committed in producer.outcomes.items():
            if committed is not None:
                assert committed == (number in there), (producer.name, number, committed)
        request = OffsetFetchRequest(*producer.group_place, producer.name)
        offsets = world.seek(producer.group_place, request)[0].offsets
        assert [each.offset for each in offsets] == ([max(there) + 1] if there else []), producer.name
    return len(read[0])


@pytest.mark.parametrize("seed", [0, 1, 2, 24])
def test_transactions_are_atomic_under_random_faults(seed: int) -> None:
    rng = random.Random(seed)
    with CoordinatedWorld(partitions=2, seed=seed) as world:
        producers = [Producer(world, f"p{number}", (60_000, 3_000)[number % 2]) for number in range(4)]
        tasks = [world.loop.run_as(RAW, producer.run(60)) for producer in producers]
        for _ in range(6):
            world.loop.run_for(rng.uniform(0.05, 1.0))
            hurt(world, rng)
        world.until(lambda: all(task.done() for task in tasks), 240.0)
        for task in tasks:
            task.result()
        world.until_true(lambda: not any(world.open_transactions(partition).open for partition in (0, 1)))
        assert check(world, producers) > 60
        for broker in world.cluster.brokers.values():
            assert not [replica.fault for replica in broker.replicas if replica.fault is not None]
