"""Tests ``raftlog recover`` when most brokers still have their data.

A recovery begins a new history of the log (a *timeline*) by appending an entry on one replica. From then on,
only a replica that has this entry may become leader.
"""

import pytest

from raftlog.broker.recovery.forced.loss_assessment import DataLoss
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.raft.types import Role
from simulator.environment.disk import CrashMode
from tests.broker.bootstrap.bootstrap_kit import recover
from tests.broker.host_kit import Host

INTERVAL_MS = 200


def blackout(host: Host) -> None:
    """Cut the power of all brokers. Unsynced data is lost, so the simulator's invariant checks are
    disabled.
    """
    host.loop.on_step = None
    for broker_id in list(host.cluster.brokers):
        host.cluster.cut_power(broker_id, CrashMode.NONE)


@pytest.fixture
def dark() -> Host:
    """Return three brokers after a power failure. Their topic has ``flush=interval``, so no replica may lead
    it.
    """
    host = Host(1, 3, topic={"flush": "interval", "flush_interval_ms": INTERVAL_MS})
    host.produce(5)
    host.loop.run_for(2 * INTERVAL_MS / 1000)
    blackout(host)
    return host


@pytest.mark.slow
@pytest.mark.parametrize("which", ["metadata", "partition"])
def test_no_leader_is_elected_without_a_replica_that_has_the_new_timelines_first_entry(
    dark: Host, which: str
) -> None:
    """The recovery commits an entry on one replica, which then stays down. The other two are still a majority
    of the old configuration, but a leader that they elected would truncate that entry.
    """
    host, loss = dark, recover(dark)
    (group,) = loss.groups
    assert group.data_loss is DataLoss.CUT
    best = (loss.metadata if which == "metadata" else group).copies[0].broker_id
    others = [broker_id for broker_id in host.cluster.disks if broker_id != best]
    for _ in range(2):  # The second round checks that a restart does not allow an election.
        for broker_id in others:
            host.cluster.start_broker(broker_id)
        for _ in range(100):
            host.loop.run_for(0.1)
            for broker_id in others:
                replicas = host.cluster.brokers[broker_id].replicas
                known = [
                    each for each in replicas if each.log.spec.topic.startswith("__") == (which == "metadata")
                ]
                assert known or which == "partition"
                assert all(each.node.role is Role.FOLLOWER for each in known)
        for broker_id in others:
            host.cluster.kill_broker(broker_id)
    for broker_id in host.cluster.disks:
        host.cluster.start_broker(broker_id)
    host.wait(lambda: host.leader_id is not None)
    host.produce(3)
    host.wait(host.is_equal)
    assert [int(record.value.split(b":")[0]) for record in host.consume()] == list(range(8))
    host.wait(lambda: len(host.leader.node.conf.voters) == 3)
    assert host.leader.node.term > TERMS_PER_TIMELINE
    for broker in host.cluster.brokers.values():
        assert not any(each.node.amnesiac or each.fault for each in broker.replicas)
    host.close()


def test_losing_the_only_replica_with_the_timelines_first_entry_is_reported_as_data_loss(dark: Host) -> None:
    """After the first recovery, one replica could acknowledge records on its own. That replica's disk is then
    lost, so the second recovery must report that records may be lost.
    """
    host, loss = dark, recover(dark)
    (group,) = loss.groups
    best = group.copies[0].broker_id
    del host.cluster.disks[best]
    again = recover(host)
    (group,) = again.groups
    assert group.data_loss is DataLoss.CUT
    assert group.term == 2 * TERMS_PER_TIMELINE
    assert group.conf.voters == (group.copies[0].replica_id,)
    host.close()
