"""Logs the events that operators should know about, each as a log line with an event name and structured
fields.

The event names are machine-readable and stable. They are listed in docs/operate/monitor.md.
"""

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
    """Log an event that concerns one replica.

    Args:
        level: A level of the logging module.
        event: The event's name.
        message: What happened, phrased to follow a prefix such as "broker 2: orders/0 ".
        broker_id: The id of the replica's broker.
        spec: Identifies the replica.
        term: The replica's current term.
        fields: Additional structured fields.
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
    """Count an election that a replica has won, and log a leadership that it has lost.

    A won election is not logged here. The leader logs it when it begins to serve, because only then do others
    notice.

    Args:
        before: The replica's previous role and term.
        leader: The broker id of the leader, if the replica knows one.
    """
    was_leader = before is not None and before.role is Role.LEADER
    is_leader = node.role is Role.LEADER
    # A replica that is leader again in a later term lost its leadership in between.
    won = is_leader and not (was_leader and before is not None and before.term == node.term)
    counters.elections_won += won

    if was_leader and (won or not is_leader):
        assert before is not None
        counters.leaderships_lost += 1
        message = f"has lost the leadership of term {before.term}"
        replica_event(
            logging.INFO,
            "leader_lost",
            message,
            broker_id=broker_id,
            spec=spec,
            term=node.term,
            led_term=before.term,
            leader=leader,
        )


def started(broker_id: int, address: Address, store: BrokerStore) -> None:
    """Log that the broker has recovered the data on its disk and is serving."""
    incarnation, host, port = address
    stop_kind = "a clean" if store.was_clean else "an unclean"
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
        stop_kind,
        len(store.out_of_service),
        broker=broker_id,
        incarnation=incarnation,
        address=f"{host}:{port}",
        replicas=len(store.logs),
        clean=store.was_clean,
        out_of_service=len(store.out_of_service),
    )


def storage(broker_id: int, fault: RaftlogError | None) -> None:
    """Log that the storage has stopped accepting writes or, if ``fault`` is None, that it accepts them
    again.
    """
    if fault is None:
        log_event(
            logger,
            logging.WARNING,
            "storage_recovered",
            "broker %d: storage accepts writes again",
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
    """Log that a newer process has taken over this broker, or that the broker was removed from the
    cluster.
    """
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
