"""Tests for the cluster health check, on descriptions that the tests build and on a real cluster."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
from waiting import until_passes

import raftlog
from raftlog.client.admin.descriptions import (
    BrokerDescription,
    ClusterDescription,
    GroupDescription,
    GroupOffsetDescription,
    PartitionDescription,
    TopicDescription,
    describe_brokers,
)
from raftlog.client.admin.health import Health, judge
from raftlog.client.admin.pending_losses import PendingLoss
from raftlog.config import BrokerConfig
from raftlog.model.replica_faults import AMNESIAC
from raftlog.net.rpc_metadata import BrokerRow
from raftlog.net.rpc_status import BrokerStatusResponse, StartObstacle
from raftlog.security.authority import VALIDITY, Authority
from raftlog.testing.local_cluster import LocalCluster


def partition(index: int = 0, leader: int | None = 0, lagging: tuple[int, ...] = ()) -> PartitionDescription:
    return PartitionDescription(index, leader, [0, 1, 2], 3, 0, 10, 10, list(lagging))


def cluster(metadata: PartitionDescription | None = None, **brokers: dict[str, Any]) -> ClusterDescription:
    """Describe a cluster of three healthy brokers. An argument such as ``b1={…}`` overrides fields of one
    broker.
    """
    rows = [
        msgspec.structs.replace(
            BrokerDescription(each, f"node{each}", "h:1", "alive", 1, 1, 1, {}, free_bytes=10**12),
            **brokers.get(f"b{each}", {}),
        )
        for each in range(3)
    ]
    return ClusterDescription("default", "c", rows, metadata or partition())


def topic(*partitions: PartitionDescription) -> TopicDescription:
    return TopicDescription("orders", "t", {}, list(partitions) or [partition()])


def group(lag: int, **changes: Any) -> GroupDescription:
    offsets = [GroupOffsetDescription("orders", 0, 0, lag, lag, "", None)]
    return GroupDescription("billing", "empty", 1, "uniform", [], offsets)


def kinds(health: Health) -> list[str]:
    return [each.kind for each in health.problems]


def test_healthy_cluster_has_no_problems() -> None:
    health = judge(cluster(), [topic()], [group(10)])
    assert (health.state, str(health)) == ("well", "all is well")
    old = msgspec.structs.replace(cluster(), metadata=None)  # no broker has described it
    assert judge(old, []).state == "well"


def test_several_problems_with_one_cause_are_reported_in_one_sentence() -> None:
    away = {"state": "lost"}
    partitions = [partition(index, None, (1, 2)) for index in range(5)]
    health = judge(cluster(partition(leader=None), b1=away, b2=away), [topic(*partitions)], [group(200_000)])
    assert health.state == "failing"
    assert kinds(health) == ["metadata", "unwritable", "lost", "lag"]
    assert str(health) == (
        "brokers 1, 2 do not answer, so 5 partitions and the metadata cannot be written: "
        "start their nodes, then `raftlog start`, or see `raftlog recover --help` if their disks are lost "
        "for good; 1 more problem"
    )
    detail = str(health.problems[1])
    assert detail.startswith("orders[0], orders[1], orders[2] and 2 more cannot be written")
    assert "bring back brokers 1, 2" in detail
    assert "raftlog recover" in detail


def test_certificates_that_expire_are_named_with_their_brokers() -> None:
    old, soon = 1_600_000_000_000, int(time.time() * 1000) + 86_400_000
    of_brokers = {"b0": old, "b1": old, "b2": soon}
    health = judge(cluster(**{name: {"certificate_expires_ms": at} for name, at in of_brokers.items()}), [])
    assert kinds(health) == ["certificate", "certificate"]
    assert health.state == "failing"
    assert str(health).startswith(
        "the certificate of brokers 0, 1 has expired (2020-09-13 12:26 UTC), and clients reject it: put a new"
    )
    assert "broker 2 expires soon" in str(health.problems[1])
    assert judge(cluster(b0={"certificate_expires_ms": soon + 20 * 86_400_000}), []).state == "well"


def test_one_full_device_under_several_brokers_is_reported_in_one_sentence() -> None:
    full = {
        "storage_fault": "StorageFull: no room on the device of journal",
        "is_disk_full": True,
        "free_bytes": 12_000_000,
    }
    health = judge(cluster(b0=full, b1=full, b2=full), [topic(partition(0), partition(1, 1))])
    assert str(health).startswith("the disks of brokers 0, 1, 2 are full, and 2 partitions cannot be written")
    low = {"free_bytes": 1000}
    assert str(judge(cluster(b0=low, b1=low), [])).startswith("the disks of brokers 0, 1 are nearly full")


def test_replicas_of_a_lost_broker_are_reported() -> None:
    health = judge(cluster(b1={"state": "lost"}), [topic(partition(0, 0, (1,)), partition(1, 0, (1,)))])
    assert kinds(health) == ["lost", "behind"]
    assert str(health).startswith("broker 1 does not answer, so 2 partitions are under-replicated: ")


def test_a_drained_broker_that_was_stopped_is_not_reported_as_missing() -> None:
    assert judge(cluster(b2={"state": "lost", "replicas": 0}), []).state == "well"


def test_lost_majority_suggests_restoring_from_the_archive() -> None:
    lost = {"state": "lost"}
    without, kept = (
        cluster(partition(leader=None), b0=b0, b1=lost, b2=lost) for b0 in ({}, {"unsaved_s": 5})
    )
    assert "`raftlog archive restore`" in str(judge(kept, []))
    assert "archive" not in str(judge(without, []))


def test_internal_partitions_are_counted_separately() -> None:
    behind = topic(partition(lagging=(2,)), partition(1, lagging=(2,)))
    described = msgspec.structs.replace(
        cluster(b2={"state": "lost"}), internal=[topic(partition(lagging=(2,)))]
    )
    assert "2 partitions (and 1 internal partition) are under-replicated" in str(judge(described, [behind]))
    groups = msgspec.structs.replace(behind, name="__groups")
    alone = judge(msgspec.structs.replace(cluster(), internal=[groups]), [behind])
    assert str(alone).startswith("orders[0], orders[1] (and 2 internal partitions) are under-replicated")


def test_leaderless_partition_advises_waiting_for_the_election() -> None:
    assert "wait a few seconds" in str(judge(cluster(), [topic(partition(leader=None))]))


def test_a_lost_broker_is_explained_only_by_an_obstacle_that_may_concern_it() -> None:
    def advice(*obstacles: StartObstacle) -> str:
        rows = [BrokerRow(broker_id, "host", 9000, 1, f"node{broker_id}", "alive") for broker_id in range(2)]
        status = BrokerStatusResponse(
            rows[0], [], [], "2.0.0", 0, controller_silent_s=0, start_obstacles=list(obstacles)
        )
        described = ClusterDescription("c", "id", describe_brokers(rows, [], [status]))
        return next(problem.do for problem in judge(described, []).problems if problem.kind == "lost")

    unrelated = StartObstacle("broker 11 cannot start", 11)
    assert advice(unrelated, StartObstacle("broker 1 cannot start", 1)) == "broker 1 cannot start"
    assert advice(unrelated, StartObstacle("/data is not accessible")) == "/data is not accessible"
    assert advice(unrelated).startswith("check that Ray is running")


def powerless(topic_name: str, *faulty: int, **config: Any) -> TopicDescription:
    """Describe a topic with one leaderless partition, whose replicas on the ``faulty`` brokers lost power."""
    stuck = msgspec.structs.replace(
        partition(leader=None),
        faults=dict.fromkeys(faulty, AMNESIAC.message),
        waits_for=dict.fromkeys(faulty, AMNESIAC.waits_for),
    )
    return TopicDescription(topic_name, "t", {"flush": "interval"} | config, [stuck])


def test_the_advice_after_a_power_failure_names_only_brokers_of_the_stuck_partitions() -> None:
    stuck = msgspec.structs.replace(powerless("orders", 0, 1).partitions[0], replicas=[0, 1])
    orders = TopicDescription("orders", "t", {"flush": "interval"}, [stuck, partition(1, lagging=(2,))])
    health = judge(cluster(b2={"state": "lost"}), [orders])
    (problem,) = [problem for problem in health.problems if problem.kind == "power"]
    assert "accept-loss" in str(problem)
    assert "drain" not in str(problem)


def test_partitions_that_lost_power_need_a_consent() -> None:
    health = judge(cluster(), [powerless("orders", 0, 1, 2)])
    assert (health.state, kinds(health)) == ("failing", ["power"])
    assert str(health) == (
        "orders[0] cannot be written or read: most of its replicas lost power together and may lack their "
        "last records: `raftlog accept-loss orders` lets it continue with the remaining records"
    )
    several = str(judge(cluster(), [powerless("orders", 0, 1), powerless("payments", 1, 2)]))
    assert "`raftlog accept-loss` lets them continue" in several
    allowed = judge(cluster(), [powerless("orders", 0, 1, unclean_leader_election=True)])
    assert "wait half a minute" in str(allowed)
    others = judge(cluster(b1={"state": "lost"}, b2={"state": "lost"}), [powerless("orders", 0)])
    assert kinds(others) == ["unwritable", "lost"], (
        "the two replicas that did not lose power can still elect a leader"
    )


def test_metadata_without_a_leader_is_reported() -> None:
    health = judge(cluster(partition(leader=None), b1={"state": "lost"}), [topic(partition(lagging=(1,)))])
    assert kinds(health) == ["metadata", "lost", "behind"]
    assert "the metadata has no leader" in str(health.problems[0])
    assert "bring back broker 1" in str(health.problems[0])


def test_a_full_disk_is_reported_with_its_free_space() -> None:
    full = {
        "storage_fault": "StorageFull: no room on the device of journal",
        "is_disk_full": True,
        "free_bytes": 12_000_000,
    }
    health = judge(cluster(b0=full), [topic()])
    assert health.state == "failing", "a full disk on a partition's leader should count as failing"
    assert "the disk of broker 0 is full, 12MB free, and orders[0] cannot be written" in str(health)
    assert judge(cluster(b1=full), [topic()]).state == "attention", (
        "a full disk on a follower should only need attention"
    )
    assert kinds(judge(cluster(b1={"free_bytes": 1000}), [topic()])) == ["room"]
    failed = judge(cluster(b0={"storage_fault": "StorageFailed: sync: EIO"}), [topic()])
    assert "EIO" in str(failed)
    assert "full" not in str(failed)


def test_internal_topics_do_not_block_a_drain() -> None:
    """A drain lowers the replica count of internal topics if too few brokers remain for them."""
    groups = msgspec.structs.replace(topic(), name="__groups")
    draining = {"state": "draining"}
    described = msgspec.structs.replace(cluster(b1=draining, b2=draining), internal=[groups])
    assert judge(described, []).state == "well"


def test_drain_without_a_destination_is_reported() -> None:
    health = judge(cluster(b2={"state": "draining"}), [topic()])
    assert kinds(health) == ["drain"]
    assert "raftlog drain 2 --undo" in str(health)
    narrow = msgspec.structs.replace(partition(), replicas=[0, 2])
    assert judge(cluster(b2={"state": "draining"}), [topic(narrow)]).state == "well", (
        "the replica can move to broker 1"
    )


def test_group_with_high_lag_is_reported() -> None:
    health = judge(cluster(), [topic()], [group(200_000)])
    assert "group billing is 200,000 offsets behind and has no members" in str(health)
    assert "2 groups are more than 100,000 offsets behind" in str(judge(cluster(), [], [group(200_000)] * 2))
    assert judge(cluster(), [topic()], [group(200_000)], lag_max=200_000).state == "well"
    strange = msgspec.structs.replace(group(200_001), name="$(id)\x1b[2J")
    assert r"`raftlog groups describe $'$(id)\u001b[2J'`" in str(judge(cluster(), [topic()], [strange]))


def test_unwritable_internal_topic_is_reported() -> None:
    groups = TopicDescription("__groups", "t", {}, [partition(leader=None)])
    seen = msgspec.structs.replace(cluster(), internal=[groups])
    assert "__groups[0] cannot be written" in str(judge(seen, [topic()]))


@pytest.fixture(scope="module")
def real() -> Any:
    with LocalCluster(brokers=3) as started:
        yield started


@pytest.mark.slow
def test_health_of_a_real_cluster(real: LocalCluster) -> None:
    real.log.create_topic("orders", partitions=2)

    def is_well() -> None:
        assert raftlog.health(real.log).problems == []
        described = real.log.describe_cluster()
        assert described.metadata is not None
        assert described.metadata.leader in (0, 1, 2)
        assert described.metadata.replicas == [0, 1, 2]
        assert all((broker.free_bytes or 0) > 0 for broker in described.brokers)

    until_passes(is_well)
    real.log.commit_offsets("readers", {("orders", 0): 0})
    with real.log.producer() as producer:
        producer.send_batch("orders", [b"x"] * 10, partition=0)

    def lags() -> None:
        assert "readers is 10 offsets behind" in str(raftlog.health(real.log, lag_max=9).problems)

    until_passes(lags)
    for broker in (1, 2):
        real.kill_broker(broker)
    try:

        def fails() -> None:  # retried, because each leader needs time to notice that it has no quorum
            health = raftlog.health(real.log)
            assert health.state == "failing"
            assert {"metadata", "unwritable"} <= {*kinds(health)}
            assert "orders[0], orders[1]" in str(health.problems)

        until_passes(fails)
    finally:
        for broker in (1, 2):
            real.restart_broker(broker)
    until_passes(is_well)


def test_records_lost_by_a_sole_replica_are_reported() -> None:
    pending = [PendingLoss("orders", "t", 0, "corrupt", *each) for each in [(100, 250), (300, 301)]]
    lacks = msgspec.structs.replace(partition(), replicas=[0], pending_losses=pending)
    health = judge(cluster(), [topic(lacks)])
    assert (health.state, kinds(health)) == ("attention", ["missing"])
    assert "orders[0] has lost the records at offsets 100 to 249, 300," in str(health)
    assert "raftlog consume orders --skip-unreadable" in str(health)
    assert "raftlog accept-loss orders" in str(health)


def test_sole_replica_that_cannot_run_is_reported() -> None:
    fault = "cannot be repaired: entry 7 in the journal does not follow entry 5"
    damaged = msgspec.structs.replace(partition(leader=None, lagging=(0,)), replicas=[0], faults={0: fault})
    health = judge(cluster(), [topic(damaged)])
    assert (health.state, kinds(health)) == ("failing", ["damaged"])
    assert fault in str(health)
    assert "keep its data" in str(health)
    failed = {"storage_fault": "StorageFailed: a sync failed"}
    assert "damaged" not in kinds(judge(cluster(b0=failed), [topic(damaged)])), (
        "a broker with failed storage is restarted, so its replica should not count as damaged"
    )


def test_a_cluster_with_an_expired_certificate_says_so(tmp_path: Path) -> None:
    pair = tmp_path / "tls.pem"
    pair.write_bytes(Authority(b"any").issue(["localhost"], datetime.now(UTC) - VALIDITY))
    config = BrokerConfig(tls_cert_file=str(pair), tls_key_file=str(pair))
    with LocalCluster(1, config=config) as started:
        assert "the certificate of broker 0 has expired" in str(raftlog.health(started.log))


def test_unarchived_data_is_reported() -> None:
    def of_all(**changes: Any) -> Health:
        return judge(cluster(b0=changes, b1=changes, b2=changes), [topic()])

    assert of_all(unsaved_s=20).state == "well"
    # Broker 0 reports 900 s only because it has not yet learned of the newest archive snapshot.
    assert judge(cluster(b0={"unsaved_s": 900}, b1={"unsaved_s": 9}), []).state == "well"
    late = of_all(unsaved_s=70)
    assert (late.state, kinds(late)) == ("attention", ["archive"])
    assert str(late).startswith("the archive lacks the records acknowledged in the last 1.2m, and another ")
    assert of_all(unsaved_s=3000).state == "failing"
    assert "newest records of 2 partitions" in str(of_all(unsaved_s=5, left_out=2))
    lost = of_all(archive_missing=["orders/0, offsets 0 to 95"])
    assert str(lost).startswith("the archive has lost orders/0, offsets 0 to 95: ")
    assert "which brokers have uploaded again" in str(of_all(archive_rewritten=["tails/1"]))
    assert "(AccessDenied)" in str(of_all(archive_unremoved="AccessDenied"))
    taken = of_all(unsaved_s=3000, archive_taken_by="other")
    assert (taken.state, len(taken.problems)) == ("failing", 1)
    assert "cluster other has taken over the archive" in str(taken)


def test_a_node_whose_loss_would_cost_a_majority_is_reported() -> None:
    health = judge(cluster(b2={"node_id": "node1"}), [topic()])
    assert (health.state, kinds(health)) == ("attention", ["placement"])
    assert "losing the node of brokers 1, 2 would leave the metadata, orders[0] without" in str(health)
    one_node = cluster(b1={"node_id": "node0"}, b2={"node_id": "node0"})
    assert judge(one_node, [topic()]).state == "well"
    with_others = msgspec.structs.replace(one_node, nodes_without_brokers={"autoscaled": ["node9"]})
    assert kinds(judge(with_others, [topic()])) == ["placement"]
