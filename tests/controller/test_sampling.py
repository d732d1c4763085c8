"""Tests the controller's cluster-wide metrics and log events."""

import logging

import pytest
from msgspec.structs import replace

from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import ObservedCluster, Policy
from raftlog.controller.sampling import ClusterView, cluster_samples, log_changes
from raftlog.net.rpc_cluster import LedPartitionRow
from raftlog.state.image import Broker, Partition, Topic
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import CLUSTER_METRICS, HEALTH_CHECK_AGE, HEALTH_PROBLEMS, Metric
from simulator.environment.sim_cluster import SimCluster
from simulator.faults.reassignments import Reassignments

TOPIC_ID = b"t" * 16
logger = logging.getLogger("raftlog.controller")


def image(brokers: int, *, draining: int = -1, partitions: int = 2, level: int = 1) -> MetadataState:
    """Build metadata with the given number of brokers, and one topic whose partitions are all on the first
    three.
    """
    made = MetadataState()
    made.feature_level = level
    for broker_id in range(brokers):
        made.brokers[broker_id] = Broker(
            broker_id, b"%d" % broker_id, f"n{broker_id}", "", broker_id + 1, draining=broker_id == draining
        )
    founded = tuple(
        Partition.founded(tuple((10 * index + each, each) for each in range(min(brokers, 3))))
        for index in range(partitions)
    )
    made._set_topic(Topic("t", TOPIC_ID, {}, False, founded))
    return made


def view(
    state: MetadataState, *running: int, led: tuple[int, ...] = (0, 10), changes: bool = False
) -> ClusterView:
    """Build a controller's view in which the brokers in ``running`` respond and the replicas in ``led`` are
    leaders.
    """
    rows = {
        each: LedPartitionRow(each, tuple(range(each - each % 10, each - each % 10 + 3)), 0, changes)
        for each in led
    }
    held = {each: len(list(state.replicas_on(each))) for each in state.brokers}
    observed = ObservedCluster({}, frozenset(), frozenset(running), led=rows)
    return ClusterView(state, observed, 100.0, held)


def value(found: ClusterView, metric: Metric, *tags: str) -> float:
    """Return the sampled value of the series with this metric and these tags."""
    return next(
        each.values[0] for each in cluster_samples(found, 103.5) if (each.metric, each.tags) == (metric, tags)
    )


def logged_events(
    caplog: pytest.LogCaptureFixture, before: ClusterView | None, now: ClusterView
) -> list[tuple[str, int | None]]:
    """Return (event, broker id) for every line that is logged about the change between two views."""
    caplog.clear()
    with caplog.at_level(logging.INFO, "raftlog"):
        log_changes(logger, before, now)
    lines = [each for each in caplog.records if each.name == logger.name]
    return [(each.__dict__["event"], each.__dict__["fields"].get("broker")) for each in lines]


def test_no_samples_before_the_first_observation() -> None:
    assert list(cluster_samples(None, 0.0)) == []


def test_every_metric_of_the_cluster_is_sampled() -> None:
    sampled = {each.metric for each in cluster_samples(view(image(3), 0, 1, 2), 0.0)}
    # The health monitor supplies these.
    assert sampled | {HEALTH_PROBLEMS, c.HEALTH_FAILING, HEALTH_CHECK_AGE} == set(CLUSTER_METRICS)


def test_a_partition_without_a_leader_is_offline() -> None:
    assert value(view(image(3), 0, 1, 2), c.OFFLINE) == 0
    assert value(view(image(3), 0, 1, 2, led=(12,)), c.OFFLINE) == 1
    assert value(view(image(3), led=()), c.OFFLINE) == value(view(image(3)), c.PARTITIONS) == 2


def test_brokers_are_counted_by_state() -> None:
    found = view(image(4, draining=1), 0, 1, 2)
    assert [value(found, c.BROKERS, state) for state in ("alive", "draining", "lost")] == [2, 1, 1]


def test_moves_and_observation_age() -> None:
    assert value(view(image(3), 0, 1, 2), c.MOVES) == 0
    assert value(view(image(3), 0, 1, 2, changes=True), c.MOVES) == 2
    assert value(view(image(3), 0), c.OBSERVATION_AGE) == 3.5


def test_nothing_is_logged_without_a_change(caplog: pytest.LogCaptureFixture) -> None:
    assert logged_events(caplog, None, view(image(3), 0)) == []
    assert logged_events(caplog, view(image(3), 0, 1, 2), view(image(3), 0, 1, 2)) == []
    assert logged_events(caplog, view(image(3), 0, 1), view(image(3), 0, 1)) == [], (
        "a lost broker should be logged only once"
    )


def test_joining_and_leaving_brokers_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    three, two = view(image(3), 0, 1, 2), view(image(3), 0, 2)
    assert logged_events(caplog, three, two) == [("broker_lost", 1)]
    assert caplog.records[0].levelno == logging.WARNING, "a lost broker should be logged as a warning"
    assert logged_events(caplog, two, three) == [("broker_back", 1)]
    assert logged_events(caplog, three, view(image(4), 0, 1, 2, 3)) == [("broker_new", 3)]
    assert logged_events(caplog, view(image(4), 0, 1, 2, 3), three) == [("broker_forgotten", 3)]


def test_a_drain_is_logged_from_start_to_end(caplog: pytest.LogCaptureFixture) -> None:
    steady, begun = view(image(3), 0, 1, 2), view(image(3, draining=2), 0, 1, 2)
    assert logged_events(caplog, steady, begun) == [("broker_drain_begun", 2)]
    assert logged_events(caplog, begun, steady) == [("broker_drain_undone", 2)]
    emptied = image(3, draining=2)
    topic = emptied.topics["t"]
    moved = tuple(replace(each, replicas=each.replicas[:2]) for each in topic.partitions)
    emptied._set_topic(replace(topic, partitions=moved))
    done = view(emptied, 0, 1, 2)
    assert logged_events(caplog, begun, done) == [("broker_drain_done", 2)]
    assert logged_events(caplog, done, done) == []


def test_a_change_of_the_feature_level_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert logged_events(caplog, view(image(3), 0, 1, 2), view(image(3, level=2), 0, 1, 2)) == [
        ("feature_level", None)
    ]


@pytest.mark.slow
def test_a_drain_is_reported_by_a_running_controller(caplog: pytest.LogCaptureFixture) -> None:
    cluster = SimCluster(7, 4, config=BrokerConfig(preferred_leader_after_ms=200))
    cluster.start()
    mover = Reassignments(cluster, Policy(replace_after_ms=3_000, brokers=0), set())

    async def ask(what: str) -> None:
        client = cluster.client("admin")
        if what == "topic":
            await Admin(client).create_topic("t", 4, 3, None, False, 60.0)
        else:
            await Admin(client).drain([1])
        await client.close()

    def logged() -> list[tuple[str, object]]:
        return [
            (each.__dict__["event"], each.__dict__["fields"].get("broker"))
            for each in caplog.records
            if each.name == "raftlog.controller" and hasattr(each, "event")
        ]

    try:
        with caplog.at_level(logging.INFO, "raftlog.controller"):
            cluster.run(ask("topic"), node="admin")
            mover.run_controller()
            cluster.loop.run_until(mover.all_moves_done, 120.0)
            cluster.run(ask("drain"), node="admin")
            cluster.loop.run_until(lambda: ("broker_drain_done", 1) in logged(), 120.0)
    finally:
        mover.kill_controllers()
        cluster.close()
    assert logged().index(("broker_drain_begun", 1)) < logged().index(("broker_drain_done", 1))
    assert ("partition_assigned", None) in logged()
