"""Large clusters, in which not every pair of brokers is connected. The tests run in virtual time."""

import logging
from collections import Counter
from contextlib import closing
from itertools import combinations

import pytest

from raftlog.broker.replication import peers
from raftlog.broker.requests.status import broker_rows
from raftlog.client.admin import health
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.controller.observer import Observer
from raftlog.controller.reconcile import Policy
from raftlog.errors import RaftlogError
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_peers import BrokerHeartbeat
from raftlog.state.metadata import MetadataState
from simulator.environment import sim_cluster
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.reassignments import Reassignments
from tests.broker.broker_kit import TOPIC, World

VOTERS = set(range(5))
KAFKA = BrokerConfig(kafka_port=9092)


def connected(cluster):
    """Return the pairs of brokers that are connected."""
    return {
        frozenset((broker_id, each.peer.broker_id))
        for broker_id, broker in cluster.brokers.items()
        for each in broker.server.connections
        if each.peer.role == "broker"
    }


def sharing(world):
    topic = world.broker(world.metadata_leader()).image.topics[TOPIC]
    return {frozenset(pair) for each in topic.partitions for pair in combinations(each.hosts.values(), 2)}


def with_voters(brokers):
    return {frozenset(pair) for pair in combinations(range(brokers), 2) if VOTERS & set(pair)}


def voters(cluster):
    leaders = [each.metadata.replica for each in cluster.brokers.values() if each.metadata.replica.staged]
    return set(leaders[0].voting_brokers) if leaders else set()


def heartbeats(world, monkeypatch, seconds):
    """Run for ``seconds``, and count the broker heartbeats for each (sender, receiver)."""
    sent, tell = Counter(), peers.Peers.tell

    def counted(self, broker_id, message):
        sent[self.local.broker_id, broker_id] += isinstance(message, BrokerHeartbeat)
        tell(self, broker_id, message)

    with monkeypatch.context() as patch:
        patch.setattr(peers.Peers, "tell", counted)
        world.loop.run_for(seconds)
    return +sent


def ask(cluster, what):
    async def work():
        client = cluster.client("admin")
        try:
            return await what(Admin(client))
        finally:
            await client.close()

    return cluster.run(work(), node="admin")


@pytest.mark.slow
def test_heartbeats_go_to_partner_brokers_and_rarely_to_voters(monkeypatch):
    with World(12, partitions=4) as world:
        world.loop.run_for(3.0)
        partners = sharing(world)
        assert connected(world.cluster) == partners | with_voters(12)
        sent = heartbeats(world, monkeypatch, 2.0)
        assert {frozenset(pair) for pair in sent} == connected(world.cluster)
        for pair, count in sent.items():
            assert count == (20 if frozenset(pair) in partners or set(pair) <= VOTERS else 2), pair
        assert all(broker.alive_brokers() == set(range(12)) for broker in world.cluster.brokers.values())
        world.until(lambda: not any(broker.liveness.awake for broker in world.cluster.brokers.values()), 1.0)
        ask(world.cluster, lambda admin: admin.delete_topic(TOPIC, 30.0))
        world.loop.on_step = None
        world.loop.run_for(65.0)
        assert connected(world.cluster) == with_voters(12)


def test_a_new_partner_is_alive_while_it_is_being_connected():
    with World(12) as world:
        world.loop.run_for(1.0)
        fewest, watch = [12], world.loop.on_step

        def look(*step):
            watch(*step)
            fewest[0] = min(fewest[0], len(world.broker(11).alive_brokers()))

        world.loop.on_step = look
        world.create("wide", 8)
        assert fewest == [12]


@pytest.mark.slow
def test_many_peers_of_quiesced_partitions_heartbeat_slowly_and_detect_a_silent_leader(monkeypatch):
    with World(8, partitions=16) as world:
        world.loop.run_for(5.0)
        sent = heartbeats(world, monkeypatch, 2.0)
        assert {sent[pair] for pair in sent if frozenset(pair) in sharing(world) and max(pair) > 4} == {4}
        leader = world.leader(5)
        began = world.loop.time()
        world.cluster.cut_power(leader)
        world.leader(5, but=leader)
        assert world.loop.time() - began < 2.6


@pytest.mark.slow
def test_unconnected_brokers_learn_liveness_addresses_and_leaders_from_the_hub(monkeypatch):
    with World(12, partitions=4, config=KAFKA) as world:
        cluster, topic_id = world.cluster, world.topic_id
        moved = world.leader(2)
        (stranger, *_) = (
            each for each in range(5, 12) if {moved, each} not in sharing(world) and each != moved
        )
        assert moved not in VOTERS
        far = world.broker(stranger)
        world.until(
            lambda: all(
                far.leaders.find_request_target(topic_id, each) == world.leader(each) for each in range(4)
            ),
            1.0,
        )
        # The next metadata leader takes over relaying updates between unconnected brokers.
        cluster.kill_broker(world.metadata_leader())
        cluster.kill_broker(moved)
        successor = world.leader(2)
        world.until(lambda: far.leaders.find(topic_id, 2)[1] == successor, 2.0)
        world.until(lambda: far.alive_brokers() == cluster.brokers.keys(), 2.0)
        assert {row.id for row in broker_rows(far) if row.state == "alive"} == cluster.brokers.keys()
        monkeypatch.setattr(sim_cluster, "PORT", 9001)
        cluster.config = BrokerConfig(kafka_port=9093)
        cluster.start_broker(moved)
        world.until(
            lambda: moved in far.alive_brokers() and far.leaders.kafka_addresses[moved][1] == 9093, 2.0
        )
        world.until(lambda: far.peers.addresses[moved][2] == 9001, 1.0)
        assert {moved, stranger} not in connected(cluster)
        answer = cluster.run(
            far.router.send_to_broker(moved, MetadataRequest([]), timeout=1.0), node=broker_name(stranger)
        )
        assert len(answer.brokers) == 12


@pytest.mark.slow
def test_other_voters_relay_updates_from_brokers_that_the_hub_cannot_reach():
    with World(12, partitions=4, config=KAFKA) as world:
        cluster, hub, old = world.cluster, broker_name(world.metadata_leader()), world.leader(2)
        for each in set(world.replica(old, 2).hosts.values()) - {old}:
            cluster.network.cut(hub, broker_name(each))
            cluster.network.break_connections(hub, broker_name(each))
        cluster.kill_broker(old)
        new, far = world.leader(2), world.broker(11)
        world.loop.run_for(6.0)
        assert far.leaders.find(world.topic_id, 2)[1] == new
        assert far.alive_brokers() == cluster.brokers.keys()


@pytest.mark.slow
def test_the_name_of_a_deleted_topic_is_free_when_its_lost_broker_is_removed(monkeypatch):
    monkeypatch.setattr("raftlog.broker.hosting.deleted_topics._ASSUME_DEAD_AFTER_S", 5.0)
    with World(5, replication=1, partitions=5) as world:
        mover = Reassignments(world.cluster, Policy(replace_after_ms=1000, brokers=0), set())
        mover.run_controller()
        world.cluster.cut_power(4)
        world.loop.run_for(6.0)
        ask(world.cluster, lambda admin: admin.delete_topic(TOPIC, 10.0))
        world.until(lambda: 4 in mover.image.removed)
        world.loop.run_for(1.0)
        ask(world.cluster, lambda admin: admin.create_topic(TOPIC, 1, 1, None, False, 3.0))
        mover.kill_controllers()


@pytest.mark.slow
def test_slow_heartbeats_keep_their_interval_with_an_odd_number_of_rounds(monkeypatch):
    with World(8, partitions=16, config=BrokerConfig(heartbeat_ms=200)) as world:
        world.loop.run_for(5.0)
        sent = heartbeats(world, monkeypatch, 2.0)
        assert {sent[pair] for pair in sent if frozenset(pair) in sharing(world) and max(pair) > 4} == {4}


@pytest.mark.slow
def test_metadata_votes_move_to_stable_nodes_in_all_zones_and_off_absent_brokers():
    with closing(SimCluster(1, 12)) as cluster:
        cluster.transient = {0, 1, 2, 7}
        cluster.zones = {each: "aaaaaaaabbbc"[each] for each in range(12)}
        cluster.start()
        cluster.loop.run_until(lambda: voters(cluster) == {3, 4, 8, 9, 11}, 20.0)
        cluster.loop.run_for(1.0)
        for wave, then in (((3, 8), {4, 5, 9, 10, 11}), ((4, 9), {5, 6, 10, 11})):
            for broker_id in wave:
                cluster.cut_power(broker_id)
            cluster.loop.run_until(
                lambda wave=wave: len(voters(cluster) - set(wave)) == 5 == len(voters(cluster)), 20.0
            )
            assert then <= voters(cluster)
            cluster.loop.run_for(1.0)


@pytest.mark.slow
def test_a_broker_that_moved_and_knows_no_current_voter_is_found(monkeypatch):
    with closing(SimCluster(1, 12)) as cluster:
        cluster.start()
        cluster.loop.run_for(1.0)
        cluster.stop_broker(11)
        for wave in ((0, 1), (2, 3), (4,)):
            for broker_id in wave:
                cluster.kill_broker(broker_id)
            cluster.loop.run_until(
                lambda wave=wave: bool(voters(cluster)) and voters(cluster).isdisjoint(wave), 20.0
            )
            cluster.loop.run_for(1.0)
        monkeypatch.setattr(sim_cluster, "PORT", 9001)
        cluster.start_broker(11)
        cluster.run(cluster.brokers[11].ready(), node=broker_name(11), seconds=10.0)


@pytest.mark.slow
def test_a_new_metadata_leader_does_not_assume_an_unconnected_broker_is_long_gone():
    """A topic's deletion does not wait for brokers that have long been silent. If a broker counted as silent
    only because it was never connected, it could still acknowledge records after the deletion was confirmed.
    """
    with closing(SimCluster(1, 7)) as cluster:
        cluster.start()
        cluster.loop.run_for(5.0)
        learner = cluster.brokers[5]
        assert not learner.liveness.is_heard(6)
        assert learner.last_heard_ms(6) == learner.now_ms()


@pytest.mark.slow
def test_brokers_do_not_keep_polling_while_the_metadata_group_has_no_leader(caplog):
    """With a hundred brokers, such polling used to keep the voters too busy to hold an election."""
    with closing(SimCluster(1, 7)) as cluster, caplog.at_level(logging.DEBUG, "raftlog.broker"):
        cluster.start()
        for broker_id in range(7):
            cluster.kill_broker(broker_id)
        cluster.start_broker(6)
        caplog.clear()
        cluster.loop.run_for(10.0)
        assert 0 < sum("old metadata" in each.message for each in caplog.records) < 20
        began = cluster.loop.time()
        for broker_id in range(3):
            cluster.start_broker(broker_id)
        cluster.run(cluster.brokers[6].ready(), node=broker_name(6))
        assert cluster.loop.time() - began < 2.5


@pytest.mark.slow
def test_without_a_majority_of_voters_the_remaining_brokers_report_the_remedy():
    with World(9, partitions=9) as world:
        cluster = world.cluster
        for broker_id in (0, 2, 4):
            cluster.cut_power(broker_id)
        world.loop.run_for(5.0)

        async def judge(admin):
            return health.judge(await admin.describe_cluster(), [await admin.describe_topic(TOPIC)])

        found = ask(cluster, judge)
        with pytest.raises(RaftlogError) as caught:
            ask(cluster, lambda admin: admin.create_topic("more", 1, 1, None, False, 10.0))
        assert found.state == "failing"
        for said in (found.summary, str(caught.value)):
            assert "0, 2, 4" in said
            assert "raftlog recover" in said


@pytest.mark.slow
def test_a_reconcile_pass_requests_only_what_has_changed(monkeypatch):
    monkeypatch.setattr("raftlog.controller.observer._ROUND_ROBIN_POLLS", 2)
    with World(12, partitions=12) as world:
        cluster, asked, restored = world.cluster, [], []
        report, restore = Observer._request_report, MetadataState.restore.__func__

        async def counted(self, broker_id):
            answer = await report(self, broker_id)
            asked.append((broker_id, None if answer is None else len(answer.leads)))
            return answer

        monkeypatch.setattr(Observer, "_request_report", counted)
        monkeypatch.setattr(
            MetadataState, "restore", classmethod(lambda *given: restored.append(1) or restore(*given))
        )
        mover = Reassignments(cluster, Policy(brokers=0), set())
        mover.run_controller()
        world.until(mover.all_moves_done)
        asked.clear()
        world.loop.run_for(12.0)
        assert sorted(asked) == [(each, 0) for each in range(12)], (
            "each broker should be polled once, and report no changes"
        )
        world.create("more")
        world.until(mover.all_moves_done)
        assert "more" in mover._controllers["controller"].view.image.topics
        assert len(restored) == 1, "later changes should arrive as entries, not as a new snapshot"
        mover.kill_controllers()


@pytest.mark.slow_cases("20")
@pytest.mark.parametrize("brokers", [20, pytest.param(100, marks=pytest.mark.slow)])
def test_the_cluster_survives_losing_three_of_ten_brokers_at_once(brokers):
    with World(brokers, partitions=brokers) as world:
        cluster = world.cluster
        mover = Reassignments(cluster, Policy(replace_after_ms=5000, brokers=0), set())
        mover.run_controller()
        world.loop.run_for(3.0)
        dead = {0, 3, *cluster.random.sample(range(5, brokers), 3 * brokers // 10 - 2)}

        def on_dead():
            return [len(dead & {*each.hosts.values()}) for each in mover.image.topics[TOPIC].partitions]

        def led():
            replicas = (each for broker in cluster.brokers.values() for each in broker.replicas)
            return {
                each.log.spec.partition for each in replicas if each.staged and not each.log.spec.internal
            }

        kept = {index for index, count in enumerate(on_dead()) if count < 2}
        for broker_id in sorted(dead):
            cluster.cut_power(broker_id)
        world.loop.run_for(4.0)  # The last election ends after about 3 s, depending on the random timeouts.
        assert led() >= kept
        world.loop.run_for(8.0)
        assert 1 not in on_dead()
        assert len(voters(cluster) - dead) == 5
        mover.kill_controllers()
