"""Turns a user's consents to losses into a command of the metadata (see ``record/consents.py``)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.errors import ConfigError, RaftlogError
from raftlog.net.rpc import BrokerStatusRequest, ReplicaRow
from raftlog.record.consents import ACCEPTED, LASTING_S, POWER, KnownLoss, skip_report
from raftlog.record.runs import Runs
from raftlog.state.image import Topic
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import ChangeKnownLosses, Command

CONSENTS_PER_REQUEST_MAX: Final = 10_000
_STATUS_TIMEOUT_S: Final = 3.0


def plan_consents(image: MetadataState, consents: Sequence[KnownLoss], wall_ms: int) -> list[Command]:
    """Return the commands that store these consents, and report the ranges that they give up.

    Raises:
        UnknownTopic, UnknownPartition, ConfigError: A consent is invalid.
    """
    if len(consents) > CONSENTS_PER_REQUEST_MAX:
        raise ConfigError(
            f"at most {CONSENTS_PER_REQUEST_MAX} losses can be accepted at once, got {len(consents)}: "
            "accept them for one topic at a time"
        )
    added = []
    for each in consents:
        image.partition(each.topic_id, each.partition)
        topic = image.topic_by_id(each.topic_id)
        assert topic is not None
        if each.kind == ACCEPTED and 0 <= each.start < each.end:
            report = skip_report(topic.name, each.partition, each.start, each.end, is_internal=topic.internal)
        elif each.kind == POWER:
            report = (
                f"{topic.name}[{each.partition}] has continued after a power failure, which may have lost "
                f"acknowledged records from offset {each.start} on"
            )
        else:
            raise ConfigError("a consent must name a power failure, or a range that is not empty")
        added.append((each, report))
    return [ChangeKnownLosses(tuple(added), (), wall_ms)] if added else []


async def find_lasting_faults(router: LeaderRouter, topic: Topic) -> list[KnownLoss]:
    """Return a consent for each range of a topic that has been unreadable for ten minutes.

    Scripts for release 1.5 accept such a loss by enabling ``unclean_leader_election``.
    """

    async def rows_of(broker_id: int) -> list[ReplicaRow]:
        request = BrokerStatusRequest([topic.name])
        try:
            return (await router.send_to_broker(broker_id, request, timeout=_STATUS_TIMEOUT_S)).replicas
        except RaftlogError:
            return []  # The ranges of a broker that does not respond are kept.

    brokers = sorted({broker for each in topic.partitions for broker in each.hosts.values()})
    lasting: dict[int, Runs] = {}
    for rows in await asyncio.gather(*map(rows_of, brokers)):
        for row in rows:
            if topic.internal and len(topic.partitions[row.partition].hosts) > 1:
                continue  # A replicated internal topic never skips entries.
            for each in row.blocked:
                if not (each.brokers or each.is_unproven) and each.age_s >= LASTING_S:
                    lasting.setdefault(row.partition, Runs()).add(each.start, each.end)
    return [KnownLoss(topic.topic_id, index, ACCEPTED, *each) for index in lasting for each in lasting[index]]
