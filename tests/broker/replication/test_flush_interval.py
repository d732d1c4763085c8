"""Topics with ``flush=interval``: which records survive a kill, a power failure of one broker or of all
brokers, and which replicas may become leader afterwards.
"""

from collections.abc import Callable
from typing import Any

import pytest

from raftlog.errors import ConfigError
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc_status import BrokerStatusRequest, ReplicaRow
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Role
from raftlog.storage.manifest import load_manifest
from simulator.checks.observed_state import Violation
from simulator.environment.disk import CrashMode
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.host_kit import TOPIC, Host

INTERVAL_MS = 2000


def loose_host(seed: int, *, brokers: int = 3, **topic: Any) -> Host:
    """A cluster whose topic is synced every two seconds."""
    settings = {"flush": "interval", "flush_interval_ms": INTERVAL_MS, **topic}
    host = Host(seed, brokers, topic=settings)
    host.loop.run_for(3.0)
    return host


def unsynced(host: Host, broker_id: int) -> int:
    return host.cluster.disks[broker_id].unsynced_bytes


def expect_losses(host: Host) -> None:
    """Disable the simulator's invariant checks, because acknowledged records may be lost from now on."""
    host.loop.on_step = None


def status(host: Host, broker_id: int) -> ReplicaRow:
    """Return the status that a broker reports for the topic's replica."""

    async def ask() -> ReplicaRow:
        plan = host.cluster.plan
        connection = await RpcConnection.open(
            host.cluster.runtime("asker", "asker"),
            broker_name(broker_id),
            PORT,
            LocalIdentity(cluster_id=plan.cluster_id, role="client", client_id="asker"),
            plan.secret,
        )
        answer, _ = await connection.call(BrokerStatusRequest([TOPIC]), timeout=5.0)
        connection.close()
        (row,) = answer.replicas
        return row  # type: ignore[no-any-return]

    return host.cluster.run(ask(), node="asker")


def settings_of(host: Host) -> int:
    return host.leader.log.spec.flush_interval_ms


@pytest.mark.slow
def test_records_are_acknowledged_before_they_are_synced_and_synced_in_time() -> None:
    host = loose_host(1)
    assert settings_of(host) == INTERVAL_MS
    host.produce(3)
    assert all(unsynced(host, broker_id) for broker_id in host.cluster.brokers)
    host.loop.run_for(INTERVAL_MS / 1000 + 0.1)
    assert not any(unsynced(host, broker_id) for broker_id in host.cluster.brokers)
    host.close()


@pytest.mark.slow
def test_the_metadata_group_is_always_synced() -> None:
    host = loose_host(2)
    for broker in host.cluster.brokers.values():
        assert broker.metadata.replica.log.spec.flush_interval_ms == 0
    host.close()


@pytest.mark.slow
def test_killed_processes_lose_nothing() -> None:
    host = loose_host(3)
    host.produce(5)
    for broker_id in list(host.cluster.brokers):
        host.cluster.kill_broker(broker_id)
    for broker_id in host.cluster.disks:
        host.cluster.start_broker(broker_id)
        assert not host.cluster.brokers[broker_id].store.rebooted
    host.wait(lambda: host.leader_id is not None)
    assert [int(record.value.split(b":")[0]) for record in host.consume()] == list(range(5))
    host.wait(host.is_equal)
    host.close()


def cut_power(host: Host, broker_id: int) -> None:
    host.cluster.cut_power(broker_id, CrashMode.NONE)


def lose_file_system(host: Host, broker_id: int) -> None:
    """Shut down the broker's file system, and kill the broker before it notices."""
    host.cluster.disks[broker_id].shut_down(CrashMode.NONE)
    host.cluster.kill_broker(broker_id)


def notice_lost_file_system(host: Host, broker_id: int) -> None:
    """Shut down the broker's file system, and wait until the broker fails by itself."""
    host.cluster.disks[broker_id].shut_down(CrashMode.NONE)
    host.wait(lambda: host.cluster.brokers[broker_id].failed.done())
    host.cluster.kill_broker(broker_id)


def crash_and_cut(
    host: Host, *, seconds: float = 0.1, crash: Callable[[Host, int], None] = cut_power
) -> tuple[int, int, int]:
    """Commit records on the leader and one follower only. Then crash that follower, and isolate the leader.

    Run for ``seconds``, and return the broker ids of the leader, the crashed follower and the third replica.
    """
    leader = host.leader_id
    assert leader is not None
    forgetful, third = host.followers()
    host.cluster.network.cut(broker_name(third), broker_name(leader), both=True)
    host.cluster.network.cut(broker_name(third), broker_name(forgetful), both=True)
    host.produce(5)
    crash(host, forgetful)
    host.cluster.network.heal()
    host.cluster.network.cut(broker_name(leader), broker_name(third), both=True)
    host.cluster.network.cut(broker_name(leader), broker_name(forgetful), both=True)
    host.cluster.start_broker(forgetful)
    host.wait(lambda: host.find(forgetful) is not None)
    host.loop.run_for(seconds)
    return leader, forgetful, third


@pytest.mark.slow
@pytest.mark.parametrize(
    ("crash", "unclean"),
    [
        (cut_power, False),
        (cut_power, True),
        (lose_file_system, False),
        (notice_lost_file_system, False),
    ],
)
def test_a_crashed_replica_does_not_vote_until_it_has_caught_up_with_a_leader(
    crash: Callable[[Host, int], None], unclean: bool
) -> None:
    host = loose_host(4, unclean_leader_election=unclean)
    leader, forgetful, third = crash_and_cut(host, crash=crash)
    replica = host.replica(forgetful)
    assert replica.node.amnesiac
    assert replica.node.last_index < host.replica(leader).node.last_index
    for _ in range(100):
        host.loop.run_for(0.1)
        assert host.replica(third).node.role is not Role.LEADER
        assert replica.node.role is Role.FOLLOWER
    assert "waits for a leader" in status(host, forgetful).fault
    host.cluster.network.heal()
    host.wait(lambda: host.leader_id is not None and not replica.node.amnesiac)
    assert host.leader_id != forgetful, "the replica that lost the records should not be the leader"
    host.produce(1)
    assert [int(record.value.split(b":")[0]) for record in host.consume()] == list(range(6))
    host.wait(host.is_equal)
    assert status(host, forgetful).fault == ""
    manifest = host.cluster.run(load_manifest(host.cluster.disks[forgetful]))
    assert manifest is not None
    assert manifest.amnesiac == ()
    host.close()


def test_records_would_be_lost_without_the_amnesiac_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.raft.amnesia.is_amnesiac", lambda *_: False)
    host = loose_host(4)
    with pytest.raises(Violation, match="leader completeness"):
        crash_and_cut(host, seconds=10.0)
    host.close()


def test_an_amnesiac_replica_killed_before_it_caught_up_still_does_not_vote() -> None:
    host = loose_host(5)
    _, forgetful, _ = crash_and_cut(host)
    host.loop.run_for(1.0)
    host.cluster.kill_broker(forgetful)
    host.cluster.start_broker(forgetful)
    host.wait(lambda: host.find(forgetful) is not None)
    assert host.replica(forgetful).node.amnesiac
    host.cluster.network.heal()
    host.wait(lambda: not host.replica(forgetful).node.amnesiac)
    host.loop.run_for(0.5)
    host.cluster.kill_broker(forgetful)
    host.cluster.start_broker(forgetful)
    host.wait(lambda: host.find(forgetful) is not None)
    assert not host.replica(forgetful).node.amnesiac, (
        "a replica that has caught up should not be suspected of having lost entries after a mere kill"
    )
    host.close()


def blackout(host: Host) -> None:
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id, CrashMode.NONE)
    for broker_id in host.cluster.disks:
        host.cluster.start_broker(broker_id)


@pytest.mark.slow
def test_no_leader_is_elected_after_a_blackout() -> None:
    host = loose_host(6)
    host.produce(5)
    blackout(host)
    host.wait(lambda: all(host.find(broker_id) for broker_id in host.cluster.disks))
    host.loop.run_for(30.0)
    assert host.leader_id is None
    assert all("waits for a leader" in status(host, broker_id).fault for broker_id in host.cluster.disks)
    host.close()


@pytest.mark.slow
def test_no_leader_is_elected_after_a_blackout_even_if_nothing_was_lost() -> None:
    """A replica knows that its machine failed, but not whether it lost entries. The topic does not allow
    unclean elections, so the partition waits.
    """
    host = loose_host(9)
    host.produce(5)
    host.loop.run_for(INTERVAL_MS / 1000 + 0.1)
    assert not any(unsynced(host, broker_id) for broker_id in host.cluster.brokers)
    blackout(host)
    host.wait(lambda: all(host.find(broker_id) for broker_id in host.cluster.disks))
    host.loop.run_for(30.0)
    assert host.leader_id is None
    host.close()


@pytest.mark.slow
def test_a_leader_is_elected_after_a_blackout_if_the_topic_allows_data_loss() -> None:
    host = loose_host(6, unclean_leader_election=True)
    host.produce(5)
    expect_losses(host)
    blackout(host)
    host.wait(lambda: host.leader_id is not None)
    host.wait(host.is_equal)
    kept = len(host.consume())
    assert kept < 5, "the power failure should have lost the unsynced records"
    host.count = kept
    host.produce(3)
    assert len(host.consume()) == kept + 3
    host.close()


@pytest.mark.slow
def test_what_was_synced_survives_a_blackout() -> None:
    host = loose_host(7, unclean_leader_election=True)
    host.produce(5)
    host.loop.run_for(INTERVAL_MS / 1000 + 0.1)
    blackout(host)
    host.wait(lambda: host.leader_id is not None)
    assert len(host.consume()) == 5
    host.close()


@pytest.mark.parametrize("brokers", [1, 2])
def test_groups_of_one_or_two_replicas_recover_automatically(brokers: int) -> None:
    host = loose_host(8, brokers=brokers)
    host.produce(3)
    leader = host.leader_id
    assert leader is not None
    if brokers == 1:
        expect_losses(host)
    host.cluster.cut_power(leader, CrashMode.NONE)
    host.cluster.start_broker(leader)
    host.wait(lambda: host.leader_id is not None)
    if brokers == 2:
        assert [int(record.value.split(b":")[0]) for record in host.consume()] == list(range(3))
    host.wait(host.is_equal)
    host.close()


@pytest.mark.slow
def test_a_leader_discards_acknowledgements_of_a_followers_former_incarnation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: list[tuple[int, bool]] = []
    restored = RawNode.peer_restored

    def spy(node: RawNode, replica: int, now_ms: int, *, forgot: bool = False) -> None:
        restored(node, replica, now_ms, forgot=forgot)
        if forgot and node.role is Role.LEADER:
            calls.append((replica, node.progress[replica].match == 0))

    host = loose_host(9)
    host.produce(3)
    follower = host.followers()[0]
    monkeypatch.setattr(RawNode, "peer_restored", spy)
    host.cluster.kill_broker(follower)
    host.cluster.start_broker(follower)
    host.wait(host.is_equal)
    assert calls
    assert all(was_reset for _, was_reset in calls)
    calls.clear()
    leader = host.leader_id
    assert leader is not None
    host.cluster.network.break_connections(broker_name(leader), broker_name(follower))
    host.produce(1)
    host.wait(host.is_equal)
    assert not calls, (
        "the leader should keep the acknowledgements of a follower that reconnects without having restarted"
    )
    host.close()


@pytest.mark.slow
def test_unread_acknowledgements_of_the_former_incarnation_are_dropped() -> None:
    """Acknowledgements from before a follower's restart may still be in the buffers of old connections. The
    leader closes those connections before it talks to the new process.
    """
    host = loose_host(10)
    leader, follower = host.leader_id, host.followers()[0]
    assert leader is not None
    server = host.cluster.brokers[leader].server
    before = host.cluster.brokers[follower].identity.incarnation
    host.cluster.kill_broker(follower)
    host.cluster.start_broker(follower)
    host.wait(host.is_equal)
    known = [c.peer.incarnation for c in server.connections if c.peer.broker_id == follower]
    assert known
    assert min(known) > before
    host.close()


def test_an_internal_topic_is_always_synced() -> None:
    from raftlog.broker.metadata.metadata_service import check_topic

    with pytest.raises(ConfigError, match="internal topics must use flush='commit'"):
        check_topic("__groups", 1, {"flush": "interval"}, internal=True)
    assert check_topic("t", 1, {"flush": "interval"}) == {"flush": "interval"}


def test_a_caught_up_replica_that_leads_before_applying_anything_leaves_no_offset_gap() -> None:
    """This is a regression test: the offsets used to jump by 2**37 although nothing was lost."""
    host = loose_host(4)
    _, forgetful, _ = crash_and_cut(host)
    replica = host.replica(forgetful)
    # Delay applying entries, as if they were still being read from disk.
    replica.apply_committed = lambda: None
    host.cluster.network.heal()
    host.wait(lambda: host.leader_id is not None and not replica.node.amnesiac)
    with host.loop.node(broker_name(host.leader_id)):
        host.leader.node.transfer_leadership(replica.replica_id, host.leader.host.now_ms())
        host.leader.host.mark(host.leader)
    host.wait(lambda: replica.node.role is Role.LEADER)
    del replica.apply_committed
    host.wait(lambda: host.leader_id == forgetful)
    host.produce(1)
    assert [record.offset for record in host.consume()] == list(range(6))
    host.close()
