"""Derives cluster-wide metrics and log events from the controller's observations."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from raftlog.controller.balance import BrokerState
from raftlog.controller.reconcile import ObservedCluster, unfinished_move
from raftlog.state.metadata import MetadataState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import Sample
from raftlog.telemetry.logs import log_event

_STATES: Final = (BrokerState.ALIVE, BrokerState.DRAINING, BrokerState.LOST)
"""The states by which brokers are counted in the cluster's metrics.

An unreachable broker that may still return (AWAY) is counted as LOST, although the controller distinguishes
the two.
"""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """One observation of the cluster by its controller.

    Args:
        image: The cluster's metadata.
        observed: The state of nodes, brokers and leaders.
        at: The event loop time of the observation.
        replicas: The number of replicas on each broker, by broker id, including replicas that are being
            removed.
    """

    image: MetadataState
    observed: ObservedCluster
    at: float
    replicas: Mapping[int, int]

    def broker_state(self, broker_id: int) -> BrokerState:
        """Return the broker's state as the metrics report it: alive, draining or lost."""
        if broker_id not in self.observed.running:
            return BrokerState.LOST
        return BrokerState.DRAINING if self.image.brokers[broker_id].draining else BrokerState.ALIVE

    def held(self, broker_id: int) -> int:
        """Return the number of replicas on a broker.

        A draining broker's vote in the metadata group counts as one replica, because operators may stop a
        node as soon as this number is 0.
        """
        votes = self.image.brokers[broker_id].draining and broker_id in self.observed.voters
        return self.replicas.get(broker_id, 0) + votes


def cluster_samples(view: ClusterView | None, now: float) -> Iterator[Sample]:
    """Yield the samples of the cluster-wide metrics.

    Args:
        view: The latest observation, or None if the controller has not observed the cluster yet.
        now: The current event loop time.
    """
    if view is None:
        return
    image = view.image
    led = view.observed.led
    partitions = [partition for topic in image.topics.values() for partition in topic.partitions]
    states = [view.broker_state(broker_id) for broker_id in image.brokers]
    # ``led`` has the ids of the replicas that report being leaders. A partition without one is offline.
    offline = sum(
        all(replica_id not in led for replica_id, _ in partition.members) for partition in partitions
    )

    yield Sample(c.OFFLINE, (offline,))
    yield Sample(c.PARTITIONS, (len(partitions),))
    yield Sample(c.MOVES, (sum(bool(unfinished_move(partition, led)) for partition in partitions),))
    yield Sample(c.OBSERVATION_AGE, (now - view.at,))
    yield Sample(c.DEPLOYMENTS, (len(image.deployments),))
    for state in _STATES:
        yield Sample(c.BROKERS, (states.count(state),), (state.value,))


def log_changes(logger: logging.Logger, before: ClusterView | None, now: ClusterView) -> None:
    """Log what has changed between two observations.

    This covers brokers that were lost, returned, joined or were removed, drains that began or ended, and the
    feature level.
    """
    if before is None or not logger.isEnabledFor(logging.INFO):
        return
    level = now.image.feature_level
    if level != before.image.feature_level:
        log_event(logger, logging.INFO, "feature_level", "feature level %d", level, feature_level=level)
    for broker_id in sorted(before.image.brokers.keys() | now.image.brokers.keys()):
        event = _broker_event(before, now, broker_id)
        if event is not None:
            severity = logging.WARNING if event == "broker_lost" else logging.INFO
            what = event.removeprefix("broker_").replace("_", " ")
            log_event(logger, severity, event, "broker %d: %s", broker_id, what, broker=broker_id)


def _broker_event(before: ClusterView, now: ClusterView, broker_id: int) -> str | None:
    """Return the name of the log event that describes the broker's change, or None if nothing has changed."""
    if broker_id not in now.image.brokers:
        return "broker_forgotten"
    if broker_id not in before.image.brokers:
        return "broker_new"
    old_state = before.broker_state(broker_id)
    new_state = now.broker_state(broker_id)
    if (old_state is BrokerState.LOST) is not (new_state is BrokerState.LOST):
        return "broker_lost" if new_state is BrokerState.LOST else "broker_back"

    drained = now.image.brokers[broker_id].draining
    if drained is not before.image.brokers[broker_id].draining:
        return "broker_drain_begun" if drained else "broker_drain_undone"
    if drained and before.held(broker_id) and not now.held(broker_id):
        return "broker_drain_done"
    return None
