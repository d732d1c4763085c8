"""Makes the cluster's metrics and log events from the observations of its controller."""

from __future__ import annotations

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
"""The states in the metric. It does not distinguish AWAY from LOST, as the controller does."""


@dataclass(frozen=True, slots=True)
class ClusterView:
    """One observation of the cluster by its controller.

    Args:
        image: the metadata.
        observed: nodes, brokers and leaders.
        at: time of the observation, by the loop's clock.
        replicas: broker id -> number of its replicas, wanted and leaving ones.
    """

    image: MetadataState
    observed: ObservedCluster
    at: float
    replicas: Mapping[int, int]

    def broker_state(self, broker_id: int) -> BrokerState:
        """The broker's state, one of ``_STATES``."""
        if broker_id not in self.observed.running:
            return BrokerState.LOST
        return BrokerState.DRAINING if self.image.brokers[broker_id].draining else BrokerState.ALIVE

    def held(self, broker_id: int) -> int:
        """Number of a broker's replicas. The vote of a draining broker on the metadata counts as one, because
        its node may be stopped when it holds none."""
        votes = self.image.brokers[broker_id].draining and broker_id in self.observed.voters
        return self.replicas.get(broker_id, 0) + votes


def cluster_samples(view: ClusterView | None, now: float) -> Iterator[Sample]:
    """Metrics of the whole cluster.

    Args:
        view: the last observation; None if the controller has not observed the cluster yet.
        now: by the loop's clock.
    """
    if view is None:
        return
    image, led = view.image, view.observed.led
    partitions = [partition for topic in image.topics.values() for partition in topic.partitions]
    states = [view.broker_state(broker_id) for broker_id in image.brokers]
    offline = sum(all(each not in led for each, _ in partition.members) for partition in partitions)
    yield Sample(c.OFFLINE, (offline,))
    yield Sample(c.PARTITIONS, (len(partitions),))
    yield Sample(c.MOVES, (sum(bool(unfinished_move(each, led)) for each in partitions),))
    yield Sample(c.OBSERVATION_AGE, (now - view.at,))
    for state in _STATES:
        yield Sample(c.BROKERS, (states.count(state),), (state.value,))


def log_changes(logger: logging.Logger, before: ClusterView | None, now: ClusterView) -> None:
    """Log what has changed between two observations: brokers that are lost, back, new or removed, drains that
    began or ended, and the feature level."""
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
    """The name of the event for a broker, or None."""
    if broker_id not in now.image.brokers:
        return "broker_forgotten"
    if broker_id not in before.image.brokers:
        return "broker_new"
    was, is_ = before.broker_state(broker_id), now.broker_state(broker_id)
    if (was is BrokerState.LOST) is not (is_ is BrokerState.LOST):
        return "broker_lost" if is_ is BrokerState.LOST else "broker_back"
    drained = now.image.brokers[broker_id].draining
    if drained is not before.image.brokers[broker_id].draining:
        return "broker_drain_begun" if drained else "broker_drain_undone"
    if drained and before.held(broker_id) and not now.held(broker_id):
        return "broker_drain_done"
    return None
