"""Quiesced partitions on complete brokers: idle partitions cause no traffic, and every broker failure is
still detected.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from raftlog.broker.hosting.replica_manager import ReplicaManager
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.peers import Peers
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.errors import ConnectionLost, StorageFailed
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_peers import BrokerHeartbeat
from raftlog.raft.types import Role
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch

PARTITIONS = 6


@pytest.fixture
def world() -> Iterator[World]:
    """Return three brokers with a topic of six partitions, all quiesced."""
    with World(3, partitions=PARTITIONS, replication=3) as made:
        made.leader()
        rest(made)
        yield made


def rest(world: World) -> None:
    """Wait until every replica has quiesced."""
    world.until(lambda: all(broker.liveness.awake == 0 for broker in world.cluster.brokers.values()))


def terms(world: World) -> list[int]:
    return [replica.node.term for broker in world.cluster.brokers.values() for replica in broker.replicas]


def leaders(world: World) -> dict[str, int]:
    """Map each partition's name to the running broker that serves it in the highest term."""
    found: dict[str, tuple[int, int]] = {}
    for broker_id, broker in world.cluster.brokers.items():
        for replica in broker.replicas:
            if replica.node.role is Role.LEADER and replica.node.serving:
                known = found.get(replica.name, (0, -1))
                found[replica.name] = max(known, (replica.node.term, broker_id))
    return {name: broker_id for name, (_, broker_id) in found.items()}


def count_sent(world: World, monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a counter of the brokers' ticks and of the frames that they send, by type, from now on."""
    sent: Counter[str] = Counter()
    send = RpcConnection.send

    def counted(self: RpcConnection, message: Any, payload: Any = (), **how: Any) -> None:
        sent[type(message).__name__] += 1
        send(self, message, payload, **how)

    monkeypatch.setattr(RpcConnection, "send", counted)
    for broker in world.cluster.brokers.values():
        tick = broker.liveness._tick

        def counted_tick(tick: Any = tick) -> None:
            sent["ticks"] += 1
            tick()

        monkeypatch.setattr(broker.liveness, "_tick", counted_tick)
    return sent


def replaced(world: World, dead: int, names: set[str], limit_s: float) -> float:
    """Return the seconds until brokers other than ``dead`` lead the named partitions."""
    begin = world.loop.time()

    def done() -> bool:
        now = leaders(world)
        return all(now.get(name, dead) != dead for name in names)

    world.until(done, limit_s)
    return world.loop.time() - begin


def led_by(world: World, broker_id: int) -> set[str]:
    return {name for name, leader in leaders(world).items() if leader == broker_id}


# -- the cost of quiesced groups -----------------------------------------------------------------------------


@pytest.mark.slow
def test_idle_partitions_send_nothing_and_only_brokers_heartbeat(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = terms(world)
    sent = count_sent(world, monkeypatch)
    world.loop.run_for(60.0)
    ticks = sent.pop("ticks")
    assert set(sent) == {"BrokerHeartbeat"}, sent
    assert 6 * 590 <= sent["BrokerHeartbeat"] <= 6 * 610
    assert ticks <= 3 * 610
    assert terms(world) == before, "the brokers' heartbeats should keep followers from campaigning"


@pytest.mark.slow
def test_idle_partitions_need_no_housekeeping(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    kept: list[str] = []

    async def run_housekeeping(replica: PartitionReplica) -> None:
        kept.append(replica.name)

    monkeypatch.setattr(PartitionReplica, "run_housekeeping", run_housekeeping)
    world.loop.run_for(30.0)
    assert kept == []


@pytest.mark.slow
def test_without_quiescence_every_group_sends_its_own_heartbeats() -> None:
    with World(3, partitions=2, replication=3, config=BrokerConfig(quiet_after_ms=0)) as world:
        world.leader()
        world.loop.run_for(5.0)
        assert [broker.liveness.awake for broker in world.cluster.brokers.values()] == [3, 3, 3]


@pytest.mark.slow
def test_a_write_to_a_quiesced_partition_is_not_delayed(world: World) -> None:
    world.loop.run_for(20.0)
    leader = world.leader()
    connection = world.dial(leader)
    begin = world.loop.time()
    assert world.written(connection, batch(b"x")) == 0
    assert world.loop.time() - begin < 0.05
    world.until(lambda: all(world.replica(broker_id).machine.next_offset == 1 for broker_id in range(3)), 1.0)
    assert sum(broker.liveness.awake for broker in world.cluster.brokers.values()) == 3, (
        "only the three replicas of the written partition should wake"
    )
    rest(world)
    assert world.fetched(connection) == [b"x"]


# -- broker failures -----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_killed_leader_is_replaced_at_once(world: World) -> None:
    world.loop.run_for(10.0)
    dead = world.leader()
    names = led_by(world, dead)
    world.cluster.kill_broker(dead)
    assert replaced(world, dead, names, 2.0) < 0.5
    world.cluster.start_broker(dead)
    rest(world)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["power", "isolated", "paused"])
def test_a_silently_failed_leader_is_replaced_within_two_election_timeouts(world: World, how: str) -> None:
    world.loop.run_for(10.0)
    dead = world.leader()
    names = led_by(world, dead)
    if how == "power":
        world.cluster.cut_power(dead)
    elif how == "isolated":
        world.isolate(dead)
    else:
        world.loop.pause(broker_name(dead))
    assert 0.8 < replaced(world, dead, names, 5.0) < 2.8
    if how == "isolated":
        assert not led_by(world, dead) & names
        world.until(lambda: all(r.node.role is not Role.LEADER for r in world.broker(dead).replicas), 1.0)
        world.cluster.network.heal()
    elif how == "paused":
        world.loop.resume(broker_name(dead))
    else:
        world.cluster.start_broker(dead)
    rest(world)
    assert len(leaders(world)) == PARTITIONS + 1


@pytest.mark.slow
def test_brokers_that_stalled_cause_no_elections(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The heartbeats that arrive during a stall are still unread when it ends."""
    before = terms(world)
    sent = count_sent(world, monkeypatch)
    for broker_id in range(3):
        world.loop.pause(broker_name(broker_id))
    world.loop.run_for(5.0)
    for broker_id in range(3):
        world.loop.resume(broker_name(broker_id))
    world.loop.run_for(10.0)
    assert terms(world) == before
    assert not sent["RaftMessages"], "no replica should have woken"


@pytest.mark.slow
def test_a_broker_that_receives_nothing_is_not_waited_for(world: World) -> None:
    """Broker 0 can send heartbeats, but receives nothing. The other brokers must not mistake it for a busy
    broker, or they would postpone their elections for ever.
    """
    deaf, other = broker_name(0), world.broker(1)
    for sender in (1, 2):
        world.cluster.network.cut(broker_name(sender), deaf, both=False)
    world.loop.run_for(10.0)
    assert other.liveness.is_heard(0)
    assert other.liveness.answered_ms(0) >= other.now_ms() - 2 * other.config.election_timeout_ms


@pytest.mark.slow
def test_a_busy_broker_is_waited_for(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker reports that it has not handled the messages that it received yet."""
    busy, other = world.broker(0), world.broker(1)
    handled_until_ms = busy.now_ms()
    monkeypatch.setattr(busy.liveness._backlog, "handled_until_ms", lambda _now_ms: handled_until_ms)
    world.loop.run_for(10.0)
    assert other.liveness.is_heard(0)
    assert other.liveness.answered_ms(0) <= handled_until_ms


@pytest.mark.slow
def test_a_pre_vote_is_refused_while_the_leaders_broker_is_heard(world: World) -> None:
    """Broker-level heartbeats must keep the leases of quiesced groups valid (see
    redpanda-data/redpanda#30817).
    """
    world.loop.run_for(20.0)
    before = terms(world)
    leader = world.leader()
    follower = next(broker_id for broker_id in range(3) if broker_id != leader)
    broker, replica = world.broker(follower), world.replica(follower)

    async def campaign() -> None:
        replica.node.campaign(broker.now_ms())
        broker.mark(replica)

    world.cluster.run(campaign(), node=broker_name(follower))
    assert replica.node.role is Role.PRE_CANDIDATE
    world.loop.run_for(0.05)
    assert replica.node.role is Role.FOLLOWER
    rest(world)
    assert terms(world) == before
    assert world.leader() == leader


@pytest.mark.slow
def test_a_leading_replica_out_of_service_on_a_living_broker_is_replaced(world: World) -> None:
    world.loop.run_for(10.0)
    leader = world.leader()
    replica = world.replica(leader)
    others = leaders(world)
    replica.retire(StorageFailed("rot"))
    assert replaced(world, leader, {replica.name}, 3.0) < 0.6
    world.loop.run_for(5.0)
    now = leaders(world)
    assert now.pop(replica.name) != leader
    assert now == {name: broker_id for name, broker_id in others.items() if name != replica.name}
    leading = world.replica(leaders(world)[replica.name])
    assert leading.node.quiet, "the new leader should quiesce although one replica is out of service"


@pytest.mark.slow
def test_a_deleted_replica_is_not_out_of_service(world: World) -> None:
    broker = world.broker(0)
    replica = world.replica(0)
    replica.retire(StorageFailed("rot"))
    assert broker.retired == {replica.replica_id}
    world.cluster.run(Admin(world.cluster.client("admin")).delete_topic(TOPIC, 60.0), node="admin")
    world.until(lambda: not broker.retired)


@pytest.mark.slow
def test_a_leader_that_restarts_before_a_timeout_is_no_longer_treated_as_leader(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other brokers do not notice the broken connections, and see only the heartbeats of a new
    incarnation.
    """
    for broker in world.cluster.brokers.values():
        monkeypatch.setattr(broker.peers, "_on_down", lambda broker_id: None)
    leader = world.leader()
    names = led_by(world, leader)
    world.cluster.kill_broker(leader)
    world.cluster.start_broker(leader)
    relying = [
        replica
        for broker_id, broker in world.cluster.brokers.items()
        for replica in broker.replicas
        if broker_id != leader and replica.name in names
    ]
    world.until(lambda: not any(replica.node.quiet for replica in relying), 0.3)
    world.until(lambda: names <= leaders(world).keys(), 3.5)
    rest(world)


@pytest.mark.slow
def test_a_leader_does_not_quiesce_if_a_followers_broker_never_sent_heartbeats(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A broker of an older release sends no broker heartbeats, so groups with a member on it must stay
    awake.
    """
    tell = Peers.tell

    def all_but_one(self: Peers, broker_id: int, message: Any) -> None:
        if self.local.broker_id != 2 or not isinstance(message, BrokerHeartbeat):
            tell(self, broker_id, message)

    monkeypatch.setattr(Peers, "tell", all_but_one)
    with World(3, partitions=PARTITIONS, replication=3) as world:
        world.leader()
        world.loop.run_for(10.0)  # Wait until the preferred leaders have taken over.
        led = [
            replica
            for broker_id in (0, 1)
            for replica in world.broker(broker_id).replicas
            if replica.node.role is Role.LEADER
        ]
        before = [replica.node.term for replica in led]
        assert len(led) >= 3
        for _ in range(100):
            world.loop.run_for(0.05)
            assert not any(replica.node.quiet for replica in led)
        assert [replica.node.term for replica in led] == before
        monkeypatch.setattr(Peers, "tell", tell)
        rest(world)


# -- broker heartbeats ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_client_cannot_send_heartbeats_for_a_broker(world: World) -> None:
    connection = world.dial(0)
    world.tell(connection, BrokerHeartbeat([1, 2, 3]))
    world.until(lambda: connection.closed)
    before = terms(world)
    world.loop.run_for(3.0)
    assert terms(world) == before


def test_heartbeats_of_an_older_incarnation_are_ignored(world: World) -> None:
    pulse = world.broker(0).liveness

    async def hear() -> None:
        pulse.heartbeat_received(7, 3, BrokerHeartbeat())
        await asyncio.sleep(0.5)
        pulse.heartbeat_received(7, 2, BrokerHeartbeat([1]))

    world.cluster.run(hear(), node=broker_name(0))
    heard = pulse._peer_states[7]
    assert heard.incarnation == 3
    assert not heard.out_of_service_replicas
    assert world.broker(0).now_ms() - heard.last_heartbeat_ms >= 499


@pytest.mark.slow
def test_a_broker_sends_heartbeats_before_all_its_replicas_are_open(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first replicas may already be leaders, and without heartbeats their followers would campaign
    (simulator seed 9000106).
    """
    open_all, other = ReplicaManager.open, world.broker(1)
    heard = []

    async def open_slowly(self: ReplicaManager) -> None:
        await asyncio.sleep(2.0)
        heard.append(other.liveness.is_heard(0))
        await open_all(self)

    monkeypatch.setattr(ReplicaManager, "open", open_slowly)
    world.cluster.kill_broker(0)
    world.until(lambda: not other.liveness.is_heard(0))
    world.cluster.start_broker(0)
    assert heard == [True]


@pytest.mark.slow
def test_a_closed_broker_sends_no_heartbeats(world: World) -> None:
    broker = world.broker(2)
    world.cluster.run(broker.close(), node=broker_name(2))
    assert broker.liveness._timer is not None
    assert broker.liveness._timer.cancelled()
    broker.liveness._schedule(broker.now_ms())
    assert broker.liveness._timer.cancelled()
    with pytest.raises(ConnectionLost):
        broker.peers.connection(0)
