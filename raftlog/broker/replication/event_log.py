"""Events that operators should know of, each a log line with a name and fields.

The names are for machines and do not change; docs/MONITORING.md lists them.
"""

from __future__ import annotations

import logging

from raftlog.broker.replication.peers import Address
from raftlog.errors import RaftlogError
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Role, SoftState
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.store import BrokerStore
from raftlog.telemetry.counters import Counters
from raftlog.telemetry.logs import log_event

logger = logging.getLogger("raftlog.broker")


def replica_event(
    level: int, event: str, message: str, broker_id: int, spec: ReplicaSpec, term: int, **fields: object
) -> None:
    """Log an event of a replica.

    Args:
        level: of the logging module.
        event: its name.
        message: what happened, to be read behind "broker 2: orders/0 ".
        broker_id: of the replica's broker.
        spec: the replica.
        term: its term.
        fields: further ones.
    """
    if logger.isEnabledFor(level):
        log_event(
            logger,
            level,
            event,
            "broker %d: %s/%d %s",
            broker_id,
            spec.topic,
            spec.partition,
            message,
            broker=broker_id,
            topic=spec.topic,
            partition=spec.partition,
            replica=spec.replica_id,
            term=term,
            **fields,
        )


def leadership_changed(
    broker_id: int,
    counters: Counters,
    spec: ReplicaSpec,
    node: RawNode,
    before: SoftState | None,
    leader: int | None,
) -> None:
    """Count an election that a replica won, and report a leadership that it lost. (A leader reports that it
    was elected when it begins to serve, for only then others notice.)

    Args:
        before: the replica's role and term until now.
        leader: broker id of the leader, if the replica knows one.
    """
    led = before is not None and before.role is Role.LEADER
    leads = node.role is Role.LEADER
    # A leader that leads in a later term was no leader in between.
    won = leads and not (led and before is not None and before.term == node.term)
    counters.elections_won += won
    if led and (won or not leads):
        assert before is not None
        counters.leaderships_lost += 1
        message = f"has lost the leadership of term {before.term}"
        replica_event(
            logging.INFO,
            "leader_lost",
            message,
            broker_id,
            spec,
            node.term,
            led_term=before.term,
            leader=leader,
        )


def started(broker_id: int, address: Address, store: BrokerStore) -> None:
    """The broker has recovered what is on its disk, and serves."""
    incarnation, host, port = address
    log_event(
        logger,
        logging.INFO,
        "broker_started",
        "broker %d serves at %s:%d as incarnation %d: %d replicas after %s stop, %d out of service",
        broker_id,
        host,
        port,
        incarnation,
        len(store.logs),
        "a clean" if store.was_clean else "an unclean",
        len(store.out_of_service),
        broker=broker_id,
        incarnation=incarnation,
        address=f"{host}:{port}",
        replicas=len(store.logs),
        clean=store.was_clean,
        out_of_service=len(store.out_of_service),
    )


def storage(broker_id: int, fault: RaftlogError | None) -> None:
    """The storage takes no writes, or (None) takes them again."""
    if fault is None:
        log_event(
            logger,
            logging.WARNING,
            "storage_recovered",
            "broker %d: its storage takes writes again",
            broker_id,
            broker=broker_id,
        )
    else:
        log_event(
            logger,
            logging.ERROR,
            "storage_fault",
            "broker %d: %s",
            broker_id,
            fault,
            broker=broker_id,
            error=type(fault).__name__,
        )


def replaced(broker_id: int, error: RaftlogError) -> None:
    """A newer process runs the broker, or it was removed from the cluster."""
    log_event(
        logger,
        logging.ERROR,
        "broker_replaced",
        "broker %d: %s",
        broker_id,
        error,
        broker=broker_id,
        error=type(error).__name__,
    )
