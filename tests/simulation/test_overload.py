"""Overloaded brokers become slower, but overload alone does not cause leader changes."""

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raftlog.broker.replication.liveness import BrokerLiveness
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.raft.types import Role
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.run import Verdict, run_once
from simulator.swarm import Profile

TOPIC = "many"
PARTITIONS = 60
WORK_SECONDS = 0.002
"""The simulated cost of each message and each replica. It loads a broker as much as thousands of partitions
would."""


def terms(cluster: SimCluster) -> dict[int, int]:
    """Return the term of each partition's serving leader."""
    return {
        replica.log.spec.partition: replica.node.term
        for broker in cluster.brokers.values()
        for replica in broker.replicas
        if replica.log.spec.topic == TOPIC and replica.staged is not None
    }


def wait_until_quiet(cluster: SimCluster) -> None:
    """Wait until every partition has a leader and every group is quiet."""

    def is_quiet() -> bool:
        replicas = [replica for broker in cluster.brokers.values() for replica in broker.replicas]
        return len(terms(cluster)) == PARTITIONS and all(replica.node.quiet for replica in replicas)

    cluster.loop.run_until(is_quiet, 60)


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    config = BrokerConfig(preferred_leader_after_ms=600_000)  # disable the return to preferred leaders
    cluster = SimCluster(1, 3, config=config, work_seconds=WORK_SECONDS)
    cluster.start()
    admin = Admin(cluster.client("admin"))
    cluster.run(admin.create_topic(TOPIC, PARTITIONS, 3, None, False, 60.0), node="admin")
    wait_until_quiet(cluster)
    yield cluster
    cluster.close()


@pytest.mark.slow
def test_each_group_of_a_large_topic_is_elected_once(cluster: SimCluster) -> None:
    assert Counter(terms(cluster).values()) == {1: PARTITIONS}


@pytest.mark.slow
def test_after_a_restart_of_all_each_group_is_elected_once(cluster: SimCluster) -> None:
    for broker_id in list(cluster.brokers):
        cluster.kill_broker(broker_id)
    for broker_id in cluster.disks:
        cluster.start_broker(broker_id)
    cluster.exchange_addresses()
    wait_until_quiet(cluster)
    assert Counter(terms(cluster).values()) == {2: PARTITIONS}


@pytest.mark.slow
def test_a_broker_that_comes_back_disturbs_only_the_groups_that_it_led(cluster: SimCluster) -> None:
    led = {
        replica.log.spec.partition
        for replica in cluster.brokers[1].replicas
        if replica.log.spec.topic == TOPIC and replica.staged is not None
    }
    cluster.kill_broker(1)
    cluster.loop.run_for(3.0)
    cluster.start_broker(1)
    wait_until_quiet(cluster)
    assert {partition for partition, term in terms(cluster).items() if term > 1} == led


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1.1, 1.3, 2.5])
def test_stalled_broker_is_replaced_as_leader_at_most_once(cluster: SimCluster, seconds: float) -> None:
    cluster.loop.pause(broker_name(0))
    cluster.loop.run_for(seconds)
    cluster.loop.resume(broker_name(0))
    wait_until_quiet(cluster)
    assert max(terms(cluster).values()) <= 2


@pytest.mark.slow
@pytest.mark.parametrize("quiet_after_ms", [0, 500])
def test_on_a_starved_machine_all_brokers_keep_their_groups(quiet_after_ms: int) -> None:
    """Each broker gets only some milliseconds of CPU time at once, with pauses of a second or more."""
    config = BrokerConfig(preferred_leader_after_ms=600_000, quiet_after_ms=quiet_after_ms)
    cluster = SimCluster(1, 3, config=config, work_seconds=WORK_SECONDS / 4)
    cluster.start()
    admin = Admin(cluster.client("admin"))
    cluster.run(admin.create_topic(TOPIC, PARTITIONS, 3, None, False, 60.0), node="admin")
    names = [broker_name(broker_id) for broker_id in cluster.brokers]
    rng = random.Random(1)
    for name in names:
        cluster.loop.pause(name)
    for _ in range(40):
        name = rng.choice(names)
        cluster.loop.resume(name)
        cluster.loop.run_for(rng.uniform(0.005, 0.05))
        cluster.loop.pause(name)
        cluster.loop.run_for(rng.uniform(0, 1))
    for name in names:
        cluster.loop.resume(name)
    cluster.loop.run_for(5)
    assert Counter(terms(cluster).values()) == {1: PARTITIONS}
    cluster.close()


@pytest.mark.slow
def test_quiesced_groups_leave_the_tick_set(cluster: SimCluster) -> None:
    cluster.loop.run_for(10.0)
    assert [len(broker.liveness._ticks) for broker in cluster.brokers.values()] == [0, 0, 0]


RUSH = Profile(3, values=5, fault_count=0, work_seconds=0.0025)
"""A run without faults that overloads the brokers by creating dozens of partitions at once."""


@pytest.mark.slow
def test_without_a_fault_no_leader_is_replaced() -> None:
    assert run_once(RUSH).verdict is Verdict.GOOD


@pytest.mark.parametrize(("rival_term", "rival_role"), [(3, Role.CANDIDATE), (2, Role.PRE_CANDIDATE)])
def test_candidate_that_wins_too_late_does_not_count_as_a_replaced_leader(rival_term, rival_role) -> None:
    """A candidate can win term 2 after a rival has already begun term 3, or its pre-vote. The rival then
    replaces it without any fault, which the checker must accept.
    """
    with closing(SimCluster(1, brokers=1)) as cluster:
        invariants = cluster.invariants
        invariants.calm = True
        group = SimpleNamespace(name="orders", leaders={}, ended_term=0, committed={}, commit=0)
        rival = SimpleNamespace(group=group, term=rival_term, role=rival_role)
        invariants._views = {"rival": {"orders": rival}}

        def elect(replica_id, term):
            node = SimpleNamespace(id=replica_id, term=term, last_index=0)
            replica, member = SimpleNamespace(node=node), SimpleNamespace(rows={})
            invariants._check_election(
                SimpleNamespace(name="replica", replica=replica, group=group, member=member)
            )

        elect(0, term=2)
        assert invariants.counts["elected too late"] == 1
        elect(1, term=3)
        with pytest.raises(Violation, match="there was no fault"):
            elect(0, term=4)
        invariants._views = {}


@pytest.mark.slow
def test_the_simulator_notices_a_leader_that_is_replaced_without_a_fault(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(BrokerLiveness, "heard_ms", lambda *_: 0)  # treat every busy broker as dead
    # Only about half of the seeds expose this bug. With one fixed seed, an unrelated change to the
    # simulated timing could make the test fail.
    kinds = (run_once(replace(RUSH, seed=seed)).kind for seed in range(1, 7))
    assert (Verdict.CORRECTNESS, "calm") in kinds
