"""Turns a user's consents to losses into a command of the metadata (see ``model/consents.py``)."""

import asyncio
from collections.abc import Sequence
from typing import Final

from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.errors import ConfigError, RaftlogError
from raftlog.model.consents import ACCEPTED, LASTING_S, POWER, BlockedRange, KnownLoss, skip_report
from raftlog.model.runs import Runs
from raftlog.net.rpc_status import BrokerStatusRequest, ReplicaRow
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
    for consent in consents:
        image.partition(consent.topic_id, consent.partition)  # Raises if it does not exist.
        topic = image.topic_by_id(consent.topic_id)
        assert topic is not None
        # A user consents either to the loss of a range of offsets (ACCEPTED), or to continuing after a power
        # failure (POWER).
        if consent.kind == ACCEPTED and 0 <= consent.start < consent.end:
            report = skip_report(
                topic.name, consent.partition, consent.start, consent.end, is_internal=topic.internal
            )
        elif consent.kind == POWER:
            report = (
                f"{topic.name}[{consent.partition}] has continued after a power failure, which may have lost "
                f"acknowledged records from offset {consent.start} on"
            )
        else:
            raise ConfigError("a consent must name a power failure, or a range that is not empty")
        added.append((consent, report))
    return [ChangeKnownLosses(tuple(added), (), wall_ms)] if added else []


async def find_lasting_faults(router: LeaderRouter, topic: Topic) -> list[KnownLoss]:
    """Return a consent for each range of a topic that has been unreadable for ten minutes.

    A user accepts such a loss by enabling ``unclean_leader_election``.
    """

    async def rows_of(broker_id: int) -> list[ReplicaRow]:
        request = BrokerStatusRequest([topic.name])
        try:
            return (await router.send_to_broker(broker_id, request, timeout=_STATUS_TIMEOUT_S)).replicas
        except RaftlogError:
            return []  # The ranges of a broker that does not respond are kept.

    brokers = sorted({broker for partition in topic.partitions for broker in partition.hosts.values()})
    lasting: dict[int, Runs] = {}
    for rows in await asyncio.gather(*map(rows_of, brokers)):
        for row in rows:
            if topic.internal and len(topic.partitions[row.partition].hosts) > 1:
                continue  # A replicated internal topic never skips entries.
            for blocked in filter(_has_long_been_unreadable, row.blocked):
                lasting.setdefault(row.partition, Runs()).add(blocked.start, blocked.end)

    return [
        KnownLoss(topic.topic_id, partition, ACCEPTED, start, end)
        for partition, ranges in lasting.items()
        for start, end in ranges
    ]


def _has_long_been_unreadable(blocked: BlockedRange) -> bool:
    # A blocked range is merely unreadable if it does not wait for unresponsive brokers, has no valid batches
    # whose origin is unproven, and its file exists.
    return not (blocked.brokers or blocked.is_unproven or blocked.is_absent) and blocked.age_s >= LASTING_S
