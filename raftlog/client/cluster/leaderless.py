"""Why a partition has no leader, if only a person can end that.

With ``flush="interval"`` a replica whose machine went down may lack records that it had acknowledged, so it
does not vote until a leader has made up for that. If a majority lost power together, there is none. Then the
topic's ``unclean_leader_election`` has to say that the partition may continue with what is left.

The metadata have no leader without a majority of their voters, however many other brokers run.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import RaftlogError
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc import AMNESIAC, BrokerStatusRequest, BrokerStatusResponse
from raftlog.telemetry.visible import shell_command

log = logging.getLogger("raftlog.client")

METADATA: Final = "__metadata"
"""The topic of the metadata group's replicas."""
FIRST_S: Final = 2.0
"""Nobody asks why before a partition has had no leader for so long: an election takes a moment."""
_AGAIN_S: Final = 10.0
_ANSWER_S: Final = 0.5


def lost_power(replicas: Collection[int], faults: Mapping[int, str]) -> bool:
    """Whether so many replicas lost power that the others cannot elect a leader, even if all of them answer.

    Args:
        replicas: the brokers that hold one.
        faults: broker id -> the fault of its replica, if it has one.
    """
    votes = sum(faults.get(broker) != AMNESIAC for broker in replicas)
    return bool(replicas) and votes <= len(replicas) // 2


CAUSE = "most of its replicas lost power together and may lack their last records"


RECOVER: Final = "or see `raftlog recover --help` if their disks are lost for good"


def _without_voters(statuses: Sequence[BrokerStatusResponse]) -> str:
    """Say so if these brokers know that most voters of the metadata are not among them."""
    rows = [row for status in statuses for row in status.replicas if row.topic == METADATA]
    voters = max(rows, key=lambda row: (row.term, row.last_index)).voters if rows else []
    missing = sorted(set(voters) - {status.broker.id for status in statuses})
    if not missing or 2 * len(missing) < len(voters):
        return ""
    return (
        f"of the {len(voters)} brokers that vote on it, these do not answer: {', '.join(map(str, missing))}; "
        f"start their nodes, then `raftlog start`, {RECOVER}"
    )


def consent(topic: str, cluster: str | None = None) -> str:
    """The command that lets the partitions of a topic continue without them."""
    return shell_command(
        "raftlog topics alter", topic, config="unclean_leader_election=true", cluster=cluster
    )


class Leaderless:
    """Finds out why partitions have had no leader for some seconds.

    Args:
        cluster: its name, for commands that are advised.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = None if cluster in ("", "default") else cluster
        self._since: dict[PartitionView, float] = {}
        self._asked_at = 0.0
        self._stuck: dict[PartitionView, str] = {}

    def why(self, view: PartitionView) -> str:
        """Why the partition has no leader, and what to do; empty if that is not known."""
        return self._stuck.get(view, "")

    async def look(self, views: Collection[PartitionView], hosts: Sequence[RpcConnection]) -> None:
        """Ask these brokers, if it is time for that. What is new is logged.

        Args:
            views: all partitions without a known leader.
            hosts: connections to the brokers that hold them.
        """
        now = asyncio.get_running_loop().time()
        self._since = {view: self._since.get(view, now) for view in views}
        self._stuck = {view: why for view, why in self._stuck.items() if view in self._since}
        old = [view for view, since in self._since.items() if now - since >= FIRST_S]
        if not old or not hosts or now < self._asked_at + _AGAIN_S:
            return
        self._asked_at = now
        request = BrokerStatusRequest(sorted({view.topic if view.topic_id else METADATA for view in old}))
        answers = await asyncio.gather(
            *(host.call(request, timeout=_ANSWER_S) for host in hosts), return_exceptions=True
        )
        faults: dict[tuple[str, int], dict[int, str]] = {}
        statuses = []
        for answer in answers:
            if isinstance(answer, RaftlogError):  # it may be gone, or an old one that does not tell
                continue
            if isinstance(answer, BaseException):
                raise answer
            statuses.append(answer[0])
            for row in answer[0].replicas:
                faults.setdefault((row.topic, row.partition), {})[answer[0].broker.id] = row.fault
        for view in old:
            why = ""
            if not view.topic_id:
                why = _without_voters(statuses)
            elif lost_power(view.replicas, faults.get((view.topic, view.index), {})):
                why = f"{CAUSE}; {consent(view.topic, self._cluster)} lets it go on with what is left"
            if why and why != self.why(view):
                log.warning("%s has no leader: %s", view, why)
            self._stuck[view] = why
