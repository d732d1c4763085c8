"""Requests that reach a broker while it starts are answered with an error that tells the client to retry."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.errors import Busy, ConnectionLost, RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc import Request
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_records import FetchPartition, FetchRequest, ProducePartition, ProduceRequest
from raftlog.raft.types import Entry
from raftlog.state.partition import PartitionState
from raftlog.storage.config import StorageConfig
from raftlog.storage.replica_log import ReplicaLog
from simulator.environment.sim_cluster import PORT, SimCluster, broker_name
from tests.broker.broker_kit import RAW, World, batch


@pytest.mark.slow
def test_requests_during_broker_startup_get_a_retriable_error() -> None:
    """Clients start reconnecting to a broker's port as soon as it is killed. No request may fail permanently
    during the restart, and all must succeed in the end.
    """
    with World(brokers=1) as world:
        connection = world.dial(0)
        for number in range(30):
            world.written(connection, batch(b"%d" % number + b"v" * 2_000))
        topic_id = world.topic_id
        world.cluster.run(world.broker(0).store.flush(), node=broker_name(0))
        world.cluster.kill_broker(0)
        disk = world.cluster.disks[0]
        disk.read_latency, disk.cached = 0.05, False
        requests: list[tuple[Request[Any], tuple[bytes, ...]]] = [
            (ProduceRequest([ProducePartition(topic_id, 0)]), (batch(b"x"),)),
            (FetchRequest(0, 1_000, [FetchPartition(topic_id, 0, 0)]), ()),
            (MetadataRequest(None), ()),
        ]
        refusals: list[RaftlogError] = []
        works: set[str] = set()

        async def dial() -> RpcConnection:
            local = LocalIdentity(world.cluster.plan.cluster_id, "client", client_id=RAW)
            runtime, secret = world.cluster.runtime(RAW, RAW), world.cluster.plan.secret
            return await RpcConnection.open(runtime, broker_name(0), PORT, local, secret, timeout=1.0)

        async def try_all() -> None:
            connection = await dial()
            try:
                for request, payload in requests:
                    await connection.call(request, payload, timeout=5.0)
                    works.add(type(request).__name__)
            finally:
                connection.close()

        async def hammer() -> None:
            while len(works) < len(requests):
                try:
                    await try_all()
                except RaftlogError as error:
                    refusals.append(error)
                await asyncio.sleep(0.005)

        client = world.loop.run_as(RAW, hammer())
        world.cluster.start_broker(0)
        world.until(client.done)
        client.result()
        assert [error for error in refusals if not error.retriable] == []
        kinds = {type(error) for error in refusals}
        assert ConnectionLost in kinds, "some requests should arrive before the broker listens"
        assert Busy in kinds, "some requests should arrive while the broker loads its metadata"
        disk.cached = True
        assert world.fetched(world.dial(0), 30)[-1] == b"x"


@pytest.mark.quick_cases("killed")
@pytest.mark.parametrize(
    ("snapshot_bytes", "stop", "most"),
    [(32 << 20, SimCluster.stop_broker, 1_000), (1 << 20, SimCluster.kill_broker, 1_200_000)],
    ids=["stopped", "killed"],
)
def test_a_start_does_not_apply_the_whole_log_again(
    snapshot_bytes: int,
    stop: Callable[[SimCluster, int], None],
    most: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """State machines are snapshotted periodically and at a clean stop. Otherwise the startup time would grow
    with the size of the open segments.
    """
    storage = StorageConfig(snapshot_bytes=snapshot_bytes)
    with World(brokers=1, storage=storage, topic_config={"segment_bytes": 64 << 20}) as world:
        connection = world.dial(0)
        for _ in range(50):
            world.written(connection, batch(b"v" * 100_000))
        world.cluster.run(world.broker(0).store.flush(), node=broker_name(0))
        applied = 0
        apply = PartitionState.apply

        def counted(self: PartitionState, entry: Entry) -> object:
            nonlocal applied
            applied += len(entry.frame)
            return apply(self, entry)

        stop(world.cluster, 0)
        monkeypatch.setattr(PartitionState, "apply", counted)
        world.cluster.start_broker(0)
        world.leader()
        assert 0 < applied < most
        assert world.replica(0).machine.next_offset == 50


def test_a_start_writes_the_snapshots_that_a_crash_prevented(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica can drop a segment only if it has a snapshot at the segment's end. Without that snapshot, it
    would keep segments that its peers have dropped, and no peer could repair them if they were damaged.
    """
    topic = {"segment_bytes": 1 << 20, "retention_bytes": 1 << 20}
    with World(brokers=1, topic_config=topic) as world:
        connection = world.dial(0)
        with monkeypatch.context() as patch:
            patch.setattr(ReplicaLog, "save_snapshot", lambda _self, _snapshot: None)
            for _ in range(15):
                world.written(connection, batch(b"v" * 100_000))
            world.cluster.run(world.broker(0).store.flush(), node=broker_name(0))
            world.cluster.kill_broker(0)
        world.cluster.start_broker(0)
        world.leader()
        connection = world.dial(0)
        for _ in range(10):
            world.written(connection, batch(b"v" * 100_000))
        log = world.replica(0).log
        _, second, _ = log.segments
        world.until(lambda: log.first_index == second.base_index)
