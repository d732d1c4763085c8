"""Explains why a partition has no leader, in the cases that need an operator to intervene.

With ``flush="interval"``, a replica whose machine went down may have lost records that it had acknowledged.
Such a replica (an *amnesiac*) does not vote until it has caught up with a leader. If a majority lost power
together, no leader can be elected. The partition then continues with the remaining records only if a user
accepts the loss, or the topic sets ``unclean_leader_election``.

The metadata group has no leader without a majority of its voters, no matter how many other brokers are
running.
"""

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import RaftlogError
from raftlog.model.replica_faults import WAITS_FOR_LEADER
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_status import BrokerStatusRequest, BrokerStatusResponse
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

METADATA: Final = "__metadata"
"""The topic name under which brokers report their replicas of the metadata group."""
DIAGNOSE_AFTER_S: Final = 2.0
"""The client investigates a missing leader only after this time, to allow for a normal election."""
_DIAGNOSE_INTERVAL_S: Final = 10.0
_STATUS_TIMEOUT_S: Final = 0.5


def lost_power(replicas: Collection[int], waits_for: Mapping[int, str]) -> bool:
    """Return whether so many replicas have lost power that the others cannot form a majority to elect a
    leader.

    Args:
        replicas: The ids of the brokers that hold a replica.
        waits_for: What each broker's replica waits for, if anything, by broker id.
    """
    votes = sum(waits_for.get(broker) != WAITS_FOR_LEADER for broker in replicas)
    return bool(replicas) and votes <= len(replicas) // 2


POWER_LOSS_CAUSE = "most of its replicas lost power together and may lack their last records"


RECOVER_ADVICE: Final = "or see `raftlog recover --help` if their disks are lost for good"


def find_unreachable(statuses: Collection[BrokerStatusResponse]) -> set[int]:
    """Return the brokers that have not responded to this client, although the other brokers report them as
    alive.
    """
    reports = [set(status.alive_brokers) for status in statuses if status.alive_brokers]
    if not reports:
        return set()
    responded = {status.broker.id for status in statuses}
    return set.intersection(*reports) - responded


def _explain_lost_quorum(statuses: Sequence[BrokerStatusResponse], cluster: str) -> str:
    """Return a message that explains that the metadata group has lost its majority of voters.

    Return an empty string if enough voters have responded.
    """
    rows = [row for status in statuses for row in status.replicas if row.topic == METADATA]
    newest = max(rows, key=lambda row: (row.term, row.last_index), default=None)
    voters = [] if newest is None else newest.voters
    responded = {status.broker.id for status in statuses}
    missing = sorted(set(voters) - responded - find_unreachable(statuses))
    has_majority = 2 * len(missing) < len(voters)
    if not missing or has_majority:
        return ""
    return (
        f"of the {len(voters)} brokers that vote on it, these do not answer: {', '.join(map(str, missing))}; "
        f"start their nodes, then {shell_command('raftlog start', cluster=cluster)}, {RECOVER_ADVICE}"
    )


def accept_loss_command(topic: str | None, cluster: str) -> str:
    """Return the shell command that accepts the current losses of one topic, or of all topics."""
    topics = [] if topic is None else [topic]
    return shell_command("raftlog accept-loss", *topics, cluster=cluster)


class LeaderlessDiagnosis:
    """Diagnoses partitions that have had no leader for a few seconds.

    Args:
        cluster: The cluster's name, for use in suggested commands.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._leaderless_since: dict[PartitionView, float] = {}
        self._last_query_at = 0.0
        self._reasons: dict[PartitionView, str] = {}

    def why(self, view: PartitionView) -> str:
        """Return why the partition has no leader and what to do, or an empty string if the reason is
        unknown.
        """
        return self._reasons.get(view, "")

    async def diagnose(self, views: Collection[PartitionView], hosts: Sequence[RpcConnection]) -> None:
        """Query the brokers about partitions that remain leaderless, and log new findings. The queries are
        rate-limited.

        Args:
            views: All partitions without a known leader.
            hosts: Open connections to brokers, all of which are queried.
        """
        now = asyncio.get_running_loop().time()
        self._leaderless_since = {view: self._leaderless_since.get(view, now) for view in views}
        self._reasons = {view: why for view, why in self._reasons.items() if view in self._leaderless_since}

        overdue = [view for view, since in self._leaderless_since.items() if now - since >= DIAGNOSE_AFTER_S]
        if not overdue or not hosts or now < self._last_query_at + _DIAGNOSE_INTERVAL_S:
            return

        self._last_query_at = now
        self._record_reasons(overdue, await _fetch_statuses(overdue, hosts))

    def _record_reasons(self, views: list[PartitionView], statuses: list[BrokerStatusResponse]) -> None:
        """Find out from the brokers' statuses why these partitions have no leader, and log new reasons."""
        waits: dict[tuple[str, int], dict[int, str]] = {}
        for status in statuses:
            for row in status.replicas:
                waits.setdefault((row.topic, row.partition), {})[status.broker.id] = row.waits_for

        for view in views:
            why = ""
            is_metadata_group = not view.topic_id
            if is_metadata_group:
                why = _explain_lost_quorum(statuses, self._cluster)
            elif lost_power(view.replicas, waits.get((view.topic, view.index), {})):
                why = (
                    f"{POWER_LOSS_CAUSE}; {accept_loss_command(view.topic, self._cluster)} lets it "
                    "continue with the remaining records"
                )
            if why and why != self.why(view):
                log.warning("%s has no leader: %s", view, why)
            self._reasons[view] = why


async def _fetch_statuses(
    views: Collection[PartitionView], hosts: Sequence[RpcConnection]
) -> list[BrokerStatusResponse]:
    """Request the status of these partitions' replicas, omitting the hosts that do not respond."""
    # Only the view of the metadata group has no topic id.
    topics = sorted({view.topic if view.topic_id else METADATA for view in views})
    request = BrokerStatusRequest(topics)
    results = await asyncio.gather(
        *(host.call(request, timeout=_STATUS_TIMEOUT_S) for host in hosts), return_exceptions=True
    )

    statuses: list[BrokerStatusResponse] = []
    for result in results:
        if isinstance(result, RaftlogError):  # the broker may be down
            continue
        if isinstance(result, BaseException):
            raise result
        status, _ = result
        statuses.append(status)
    return statuses
