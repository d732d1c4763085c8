"""Damaged replicas are repaired in place from their peers while clients keep reading and writing."""

from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.recovery.repair.replica_repair import ReplicaRepair
from raftlog.errors import DamagedData, StorageFailed
from raftlog.net.rpc_repair import LogFramesRequest, LogFramesResponse
from raftlog.state.partition import SetLogStart
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.snapshot_file import snapshot_path
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import Host
from tests.broker.hosting.hosting_kit import (
    RECORDS,
    check_all,
    damage,
    evict,
    filled,
    forget_indexes,
    paths_of,
    restart,
)
from tests.broker.replication.replication_kit import status


def is_repaired(host: Host, broker_ids: Iterable[int]) -> Callable[[], bool]:
    def all_well() -> bool:
        return all(
            host.cluster.brokers[broker_id].replica_repair.completed > 0
            and not host.cluster.brokers[broker_id].store.damage.needing_repair
            and host.find(broker_id) is not None
            for broker_id in broker_ids
        )

    return all_well


@pytest.mark.slow
def test_a_damaged_replica_is_repaired_votes_and_leads_again() -> None:
    host = filled(1)
    victim = host.followers()[0]
    paths = paths_of(host, victim)
    whole = {path: host.cluster.disks[victim].content(path) for path in paths}
    damage(host, victim, 0.2, 0.6, files=slice(0, 2))
    del host.cluster.disks[victim]._nodes[paths[2]]
    host.cluster.kill_broker(victim)
    forget_indexes(host, victim)
    host.produce(5)
    host.cluster.start_broker(victim)
    store = host.cluster.brokers[victim].store
    assert list(store.damaged)
    host.wait(is_repaired(host, [victim]))
    assert {path: host.cluster.disks[victim].content(path) for path in paths[:-1]} == {
        path: whole[path] for path in paths[:-1]
    }
    host.wait(host.is_equal)
    # Kill another broker, so that the repaired replica is needed for a majority. Then make it the leader.
    others = [broker_id for broker_id in host.cluster.brokers if broker_id != victim]
    host.cluster.kill_broker(others[0])
    host.wait(lambda: host.leader_id is not None)
    host.produce(5)
    host.wait(lambda: host.replica(victim).node.last_index == host.replica(others[1]).node.last_index)
    if host.leader_id != victim:
        host.cluster.run(_transfer(host, victim), node=broker_name(others[1]))
    host.wait(lambda: host.leader_id == victim)
    host.produce(5)
    host.cluster.start_broker(others[0])
    check_all(host)


async def _transfer(host: Host, broker_id: int) -> None:
    leader = host.leader
    leader.node.transfer_leadership(host.replica(broker_id).replica_id, leader.host.now_ms())
    leader.host.mark(leader)


@pytest.mark.slow
def test_two_damaged_replicas_repair_each_other_while_the_third_is_down() -> None:
    host = filled(2)
    first, second, third = host.cluster.brokers
    damage(host, first, 0.3)
    damage(host, second, 0.7)
    for broker_id in (first, second, third):
        host.cluster.kill_broker(broker_id)
        forget_indexes(host, broker_id)
    for broker_id in (first, second):
        host.cluster.start_broker(broker_id)
        assert host.cluster.brokers[broker_id].store.damaged
    host.wait(is_repaired(host, [first, second]))
    host.wait(lambda: host.leader_id is not None)
    host.produce(10)
    host.cluster.start_broker(third)
    check_all(host)


@pytest.mark.slow
def test_a_damaged_replica_waits_for_a_peer_and_reports_what_it_needs() -> None:
    host = filled(3)
    victim, *others = host.cluster.brokers
    damage(host, victim, 0.5)
    for broker_id in (victim, *others):
        host.cluster.kill_broker(broker_id)
    forget_indexes(host, victim)
    host.cluster.start_broker(victim)
    host.loop.run_for(20.0)
    (row,) = status(host, victim)
    assert row.role == "out of service"
    assert "waits for a peer that has entries" in row.fault
    for broker_id in others:
        host.cluster.start_broker(broker_id)
    host.wait(is_repaired(host, [victim]))
    assert not status(host, victim)[0].fault
    host.produce(5)
    check_all(host)


# -- damage that is found while the replica runs -------------------------------------------------------------


@pytest.mark.slow
def test_corruption_found_by_a_consumer_is_repaired_and_never_served() -> None:
    host = filled(4)
    leader = host.leader_id
    assert leader is not None
    evict(host, leader)
    damage(host, leader, 0.1, 0.5, 0.9)
    assert [record.offset for record in host.consume()] == list(range(RECORDS))
    broker = host.cluster.brokers[leader]
    assert broker.replica_repair.completed > 0
    assert host.leader_id == leader, "a quick repair should not change the leader"
    host.produce(5)
    check_all(host)


@pytest.mark.slow
def test_a_leader_that_cannot_be_repaired_steps_down() -> None:
    host = filled(5)
    old = host.leader_id
    assert old is not None
    evict(host, old)
    replica = host.replica(old)
    term = replica.node.term
    for other in host.followers():  # The followers can become leaders, but supply no frames for a repair.
        host.cluster.brokers[other].replica_repair.serve_log_frames = _lend_nothing  # type: ignore[method-assign]
    # Otherwise the leader would salvage the frames from the followers' segment files.
    host.cluster.brokers[old].replica_repair._salvage_or_skip = AsyncMock(return_value=False)  # type: ignore[method-assign]
    damage(host, old, 0.5, files=slice(0, 1))
    with pytest.raises(DamagedData):
        host.cluster.run(_read(replica), node=broker_name(old))
    host.wait(lambda: host.leader_id not in (None, old), 10.0)
    assert host.leader.node.term > term
    (row,) = status(host, old)
    assert "waits for a peer" in row.fault
    # The undamaged replicas are preferred as leaders while any is available.
    for _ in range(2):
        leader = host.leader_id
        assert leader is not None
        restart(host, leader)
        host.cluster.brokers[leader].replica_repair.serve_log_frames = _lend_nothing  # type: ignore[method-assign]
        host.wait(lambda: host.leader_id is not None)
        assert host.leader_id != old
    for other in host.followers():
        if other != old:
            restart(host, other)
    host.wait(is_repaired(host, [old]))
    host.produce(5)
    host.wait(host.is_equal)
    host.close()


async def _lend_nothing(request: LogFramesRequest) -> tuple[LogFramesResponse, bytes]:
    return LogFramesResponse(), b""


@pytest.mark.slow
def test_an_entry_damaged_on_all_replicas_does_not_stop_the_partition() -> None:
    """One of the damaged replicas becomes the leader anyway."""
    host = filled(9)
    old = host.leader_id
    assert old is not None
    for broker_id in host.cluster.brokers:
        evict(host, broker_id)
        damage(host, broker_id, 0.5, files=slice(0, 1))
    for broker_id in host.cluster.brokers:
        with pytest.raises(DamagedData):
            host.cluster.run(_read(host.replica(broker_id)), node=broker_name(broker_id))
    host.loop.run_for(30.0)
    host.wait(lambda: host.leader_id is not None)
    assert not any(broker.replica_repair.completed for broker in host.cluster.brokers.values())
    leader, term = host.leader_id, host.leader.node.term
    host.produce(5)
    host.loop.run_for(30.0)
    assert (host.leader_id, host.leader.node.term) == (leader, term), (
        "the damaged leader should stay the leader"
    )
    assert [record.offset for record in host.consume(start=RECORDS)] == list(range(RECORDS, host.count))
    assert leader is not None
    host.cluster.kill_broker(leader)
    host.wait(lambda: host.leader_id is not None)
    host.produce(5)
    host.close()


async def _read(replica: PartitionReplica) -> None:
    log = replica.log
    index = log.first_index
    while index <= log.flushed_index:
        index = (await log.entries(index, log.last_index + 1, 1 << 16))[-1].index + 1


@pytest.mark.slow
def test_a_leader_finds_its_corruption_when_it_serves_a_lagging_follower() -> None:
    host = filled(6, cache_bytes_max=0)
    leader = host.leader_id
    assert leader is not None
    behind = host.followers()[0]
    host.cluster.kill_broker(behind)
    before = host.count
    host.produce(60)
    host.cluster.run(host.cluster.brokers[leader].store.flush(), node=broker_name(leader))
    host.wait(lambda: host.leader_id == leader)
    evict(host, leader)
    damage(host, leader, 0.4)
    assert host.count == before + 60
    host.cluster.start_broker(behind)
    host.wait(host.is_equal)
    host.wait(is_repaired(host, [leader]))
    assert [record.offset for record in host.consume()] == list(range(host.count))
    host.close()


@pytest.mark.slow
def test_corruption_found_during_startup_replay_does_not_stop_the_broker() -> None:
    """Recovery trusts the index files, so the damage is found only when the log is replayed."""
    host = filled(7)
    victim = host.followers()[0]
    for name in host.cluster.disks[victim].paths():
        if name.endswith(".snap"):
            del host.cluster.disks[victim]._nodes[name]
    damage(host, victim, 0.5, files=slice(0, 1))
    restart(host, victim)
    assert host.find(victim) is None
    (row,) = status(host, victim)
    assert row.role == "out of service"
    host.wait(is_repaired(host, [victim]))
    host.produce(5)
    check_all(host)


# -- snapshots -----------------------------------------------------------------------------------------------


def fall_behind(seed: int) -> tuple[Host, int, int, int]:
    """Create a cluster in which a stopped follower needs a snapshot.

    Return the host, and the broker ids of the leader, the running follower and the stopped follower.
    """
    host = Host(seed)
    host.produce(30)
    behind = host.followers()[0]
    host.cluster.kill_broker(behind)
    host.produce(60)
    for broker_id in list(host.cluster.brokers):
        host.drop_prefix(broker_id)
    leader = host.leader_id
    assert leader is not None
    (other,) = host.followers()
    return host, leader, other, behind


def spoil_border(host: Host, broker_id: int) -> None:
    log = host.replica(broker_id).log
    host.cluster.disks[broker_id].flip(snapshot_path(log.spec.replica_id, log.first_index - 1), 30)


@pytest.mark.slow
def test_a_leader_with_a_damaged_border_snapshot_gets_it_from_a_peer() -> None:
    host, leader, _, behind = fall_behind(8)
    spoil_border(host, leader)
    host.cluster.start_broker(behind)
    host.wait(host.is_equal)
    assert host.replica(behind).snapshot_transfer.installed_count == 1
    assert host.cluster.brokers[leader].replica_repair.completed == 1
    assert host.leader_id == leader
    host.produce(5)
    host.wait(host.is_equal)
    host.close()


@pytest.mark.slow
def test_a_boundary_snapshot_that_no_replica_has_stays_missing_until_retention_passes_it() -> None:
    """A follower needs the snapshot at the start of the log, but both other replicas have damaged copies of
    it. They must not drop records just to start their logs at a newer, intact snapshot (simulator seed
    60048).
    """
    host, leader, other, behind = fall_behind(10)
    for broker_id in (leader, other):
        spoil_border(host, broker_id)
    first = host.replica(leader).log.first_index
    host.cluster.start_broker(behind)
    host.produce(40)
    host.loop.run_for(10.0)
    assert [host.replica(broker_id).log.first_index for broker_id in (leader, other)] == [first, first]
    assert host.replica(behind).snapshot_transfer.installed_count == 0
    given_up = SetLogStart(host.count - 5)
    for broker_id in (leader, other):
        replica = host.replica(broker_id)
        if replica.staged is not None:
            host.loop.run_as(broker_name(broker_id), _command(replica, given_up))
    host.wait(host.is_equal)
    assert host.replica(behind).log.first_index > first
    host.close()


async def _command(leader: PartitionReplica, command: SetLogStart) -> None:
    leader._propose_command(leader.check_serving(), command)


# -- what cannot be repaired ---------------------------------------------------------------------------------


def test_a_replica_is_replaced_if_no_peer_has_its_missing_entries() -> None:
    host = Host(11)
    host.produce(60)
    host.wait(host.is_equal)
    behind = host.followers()[0]
    before = host.replica(behind).replica_id
    host.cluster.run(host.cluster.brokers[behind].store.flush(), node=broker_name(behind))
    damage(host, behind, 0.5, files=slice(0, 1))
    host.cluster.kill_broker(behind)
    forget_indexes(host, behind)
    host.produce(60)
    for broker_id in list(host.cluster.brokers):
        host.drop_prefix(broker_id)
    host.cluster.start_broker(behind)
    assert list(host.cluster.brokers[behind].store.damaged) == [before]
    host.wait(lambda: host.find(behind) is not None)
    host.wait(host.is_equal)
    assert host.replica(behind).replica_id != before
    host.produce(5)
    host.wait(host.is_equal)
    host.close()


def test_a_failed_snapshot_request_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The peers have dropped the damaged entries, so the repair needs a snapshot. It must not give up after a
    failed request.
    """
    lost: list[int] = []
    ask = ReplicaRepair._download_snapshot

    async def fails_once(repairs: ReplicaRepair, broker_id: int, spec: ReplicaSpec, index: int) -> bytes:
        if len(lost) < 2:
            lost.append(broker_id)
            return b""
        return await ask(repairs, broker_id, spec, index)

    monkeypatch.setattr(ReplicaRepair, "_download_snapshot", fails_once)
    host = filled(12)
    behind = host.followers()[0]
    before = host.replica(behind).replica_id
    damage(host, behind, 0.5, files=slice(0, 1))
    host.cluster.kill_broker(behind)
    forget_indexes(host, behind)
    for broker_id in list(host.cluster.brokers):
        host.drop_prefix(broker_id)
    host.cluster.start_broker(behind)
    assert list(host.cluster.brokers[behind].store.damaged) == [before]
    host.wait(lambda: host.find(behind) is not None)
    assert host.replica(behind).replica_id == before
    assert len(lost) == 2
    host.wait(host.is_equal)
    host.close()


@pytest.mark.slow
def test_a_crash_during_a_repair_only_delays_it() -> None:
    host = filled(14)
    victim = host.followers()[0]
    damage(host, victim, 0.2, 0.5, 0.8)
    host.cluster.kill_broker(victim)
    forget_indexes(host, victim)
    for attempt in range(8):
        host.cluster.start_broker(victim)
        broker = host.cluster.brokers[victim]
        host.loop.run_for(0.004 * (attempt + 1))
        assert attempt > 3 or not broker.replica_repair.completed
        host.cluster.cut_power(victim)
    host.cluster.start_broker(victim)
    host.wait(lambda: host.find(victim) is not None)
    host.produce(5)
    check_all(host)


@pytest.mark.slow
def test_a_repair_completes_although_its_sync_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the second attempt the repaired bytes are already in place, and the replica only has to be opened
    (simulator seed 700400).
    """
    host = filled(15)
    victim = host.followers()[0]
    damage(host, victim, 0.5, files=slice(0, 1))
    host.cluster.kill_broker(victim)
    forget_indexes(host, victim)
    disk = host.cluster.disks[victim]
    failed: list[str] = []

    def sync(path: str, node: Any) -> None:
        if path.endswith(".seg") and not failed:
            failed.append(path)
            raise StorageFailed(f"{path}: Input/output error", path=path)
        type(disk)._sync(disk, path, node)

    monkeypatch.setattr(disk, "_sync", sync)
    host.cluster.start_broker(victim)
    host.wait(is_repaired(host, [victim]))
    assert failed
    host.produce(5)
    check_all(host)


# -- the metadata group --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_damaged_replica_of_the_metadata_group_is_repaired_first() -> None:
    host = filled(12)
    victim = host.followers()[0]
    log = host.cluster.brokers[victim].metadata.replica.log
    path = log.segments[0].path
    disk = host.cluster.disks[victim]
    whole = disk.content(path)
    host.cluster.kill_broker(victim)
    disk = host.cluster.disks[victim]
    del disk._nodes[path]
    host.cluster.start_broker(victim)
    host.produce(5)
    host.wait(host.is_equal)
    assert disk.content(path)[: len(whole)] == whole
    check_all(host)


@pytest.mark.slow
def test_a_broker_with_damaged_metadata_and_no_peers_does_not_start() -> None:
    host = filled(13)
    victim, *others = host.cluster.brokers
    path = host.cluster.brokers[victim].metadata.replica.log.segments[0].path
    for broker_id in (victim, *others):
        host.cluster.kill_broker(broker_id)
    disk = host.cluster.disks[victim]
    kept = disk.content(path)
    disk.put(path, kept[:50])
    with pytest.raises(DamagedData, match=path):
        host.cluster.start_broker(victim)
    for broker_id in (*others, victim):
        host.cluster.start_broker(broker_id)
    host.wait(host.is_equal)
    check_all(host)
