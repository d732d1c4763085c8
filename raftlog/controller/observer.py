"""Polls the cluster for changes: the metadata leader for new entries, and the brokers for the partitions that
they lead.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.controller.sizing import Load
from raftlog.controller.work_tracker import WorkTracker
from raftlog.errors import RaftlogError
from raftlog.net.rpc_cluster import ImageRequest, ImageResponse, ReportRequest, ReportResponse
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_status import FormerDataRow, RemovedFolderRow, StartObstacle
from raftlog.raft.types import Entry
from raftlog.state.metadata import MetadataState

CALL_TIMEOUT_S: Final = 5.0
REPORT_TIMEOUT_S: Final = 1.0
_AWAY_TIMEOUT_S: Final = 0.2
"""How long the controller waits for a status report from a broker that has been unreachable lately.

The timeout is short, because every iteration of the controller's loop waits for it.
"""
_KNOWN_LEADER_TIMEOUT_S: Final = 2.0
"""How long the controller waits for the metadata leader, if that leader responded to the previous poll.

If the leader has failed since, a new one is elected within this time.
"""
_ROUND_ROBIN_POLLS: Final = 32
"""The number of brokers that the controller polls routinely, in round-robin order, in each iteration of its
loop.

Brokers from which it expects changes are polled in addition.
"""
_CPU_WINDOW_S: Final = 60.0
_NODE_ID_CHARS: Final = 12


class _CpuSample(NamedTuple):
    """The processor time that one incarnation of a broker had used at the event loop time ``at``."""

    incarnation: int
    at: float
    processor_ms: int


class PollResult(NamedTuple):
    """The result of one poll of the brokers."""

    image: MetadataState
    heard: frozenset[int]
    """The ids of the brokers that the metadata leader considers reachable."""
    responding: frozenset[int]
    """The ids of the brokers that responded when the controller last polled them."""
    voters: frozenset[int]


class Observer:
    """Polls the brokers, and keeps a :class:`WorkTracker` up to date with their responses.

    Args:
        client: A cluster client that has the controller role.

    Attributes:
        tracker: The partitions and leader reports that have been observed.
        image: The last known metadata, or None before the first poll.
        loads: The load of each responding broker, by broker id.
    """

    def __init__(self, client: ClusterClient) -> None:
        self.tracker: Final = WorkTracker()
        # The *image* is this observer's copy of the cluster's metadata.
        self.image: MetadataState | None = None
        self.loads: dict[int, Load] = {}
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._leader_timeout_s = CALL_TIMEOUT_S
        self._term = 0
        """The Raft term of the metadata leader that supplied ``image``."""
        # These are the brokers from which the metadata leader had heard at the latest poll.
        self._heard_broker_ids: frozenset[int] = frozenset()
        self._report_digests: dict[int, bytes] = {}
        """Maps a broker id to the hash of the broker's last report. The next poll sends it, so that an
        unchanged report is not sent again.
        """
        self._cpu_window_start: dict[int, _CpuSample] = {}
        """Each broker's sample from the start of its current one-minute measurement window."""
        self._round_robin_offset = 0
        self._nodes_without_brokers: dict[str, list[str]] = {}
        self.start_obstacles: list[StartObstacle] = []
        """The faults that keep brokers from starting. The brokers report them to clients."""
        self.gone_brokers: list[int] = []
        """The brokers whose data is known to be lost. The controller sends this list to the other brokers."""
        self.former_data: list[FormerDataRow] = []
        """The data of earlier clusters that is still on the nodes. The controller sends this list to the
        brokers, which report it to clients.
        """
        self.removed_folders: list[RemovedFolderRow] = []
        """The data folders that removed brokers have left on the nodes. The controller sends this list to the
        brokers, which report it to clients.
        """
        self.nearly_full_brokers: list[int] = []
        """The brokers that new topics should avoid. The controller sends this list to the brokers."""
        self.bytes_awaiting_room: dict[int, dict[int, int]] = {}
        """The size of the new replicas for which no broker has room, by the broker id and replica id of each
        present replica of their partitions. The controller sends each broker its part.
        """

    def set_no_broker_reasons(self, reasons: Mapping[str, str]) -> None:
        """Set the reasons why nodes have no broker. The next polls send them to the brokers, which report
        them to clients.

        Args:
            reasons: The reason for each node, by node id.
        """
        self._nodes_without_brokers = {}
        for node_id, reason in sorted(reasons.items()):
            self._nodes_without_brokers.setdefault(reason, []).append(node_id[:_NODE_ID_CHARS])

    async def poll(self) -> PollResult:
        """Poll the metadata leader and the brokers, and update ``tracker`` with what has changed.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        image, response = await self.fetch_metadata()
        self.tracker.update_metadata(image)
        for broker_id in self._report_digests.keys() - image.brokers.keys():
            self._forget(broker_id)

        heard = frozenset(response.heard)
        heard_before = self._heard_broker_ids
        self._heard_broker_ids = heard

        unconfirmed = image.brokers.keys() - (heard & heard_before & self._report_digests.keys())
        polled = unconfirmed | self._brokers_with_moves() | self._next_round_robin(list(image.brokers))
        await self._poll_brokers(polled)

        # A polled broker may no longer lead some partitions. A second round finds their new leaders.
        await self._poll_brokers(self._brokers_with_moves() - polled)
        return PollResult(image, heard, frozenset(self._report_digests), frozenset(response.voters))

    def _brokers_with_moves(self) -> set[int]:
        return {broker_id for partition in self.tracker.unconverged() for _, broker_id in partition.members}

    def _next_round_robin(self, brokers: list[int]) -> set[int]:
        self._round_robin_offset += _ROUND_ROBIN_POLLS
        return {
            brokers[(self._round_robin_offset + step) % len(brokers)]
            for step in range(min(_ROUND_ROBIN_POLLS, len(brokers)))
        }

    async def fetch_metadata(self) -> tuple[MetadataState, ImageResponse]:
        """Fetch the latest metadata, and return it together with the metadata leader's response.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        image = self.image
        client = self._client
        # Tell the leader which applied index and term are cached here, so that it can send only what is new.
        # An index of -1 means that nothing is cached.
        request = ImageRequest(-1 if image is None else image.applied_index, self._term)

        # If this request fails, a new leader may have to be elected, so the next poll gets the longer
        # timeout.
        leader_timeout_s = self._leader_timeout_s
        self._leader_timeout_s = CALL_TIMEOUT_S
        response, payload = await client.call_leader(client.metadata_view, request, timeout=leader_timeout_s)
        # A request for no topics returns only the brokers, whose addresses may have changed.
        listed, _ = await client.call_leader(
            client.metadata_view, MetadataRequest([]), timeout=leader_timeout_s
        )
        client.connections.learn(listed.brokers)
        self._leader_timeout_s = _KNOWN_LEADER_TIMEOUT_S

        # The payload is a whole snapshot, or the log entries that follow the cached image. It is empty if
        # nothing has changed.
        if image is None or (payload and not response.payload_is_entries):
            image = MetadataState.restore(payload)
        elif payload:
            image = _metadata_with_entries_applied(image, payload)

        self.image = image
        self._term = response.term
        return image, response

    async def _poll_brokers(self, broker_ids: Collection[int]) -> None:
        asked = sorted(broker_ids)
        reports: Iterable[ReportResponse | None] = await asyncio.gather(*map(self._request_report, asked))
        for broker_id, report in zip(asked, reports, strict=True):
            if report is None:
                self.tracker.record_report(broker_id, ())
                self._forget(broker_id)
                continue
            if not report.digest or report.digest != self._report_digests.get(broker_id):
                self.tracker.record_report(broker_id, report.leads)
            self._report_digests[broker_id] = report.digest
            self.loads[broker_id] = Load(
                held_bytes=report.held_bytes,
                free_bytes=report.free_bytes,
                busy=self._cpu_usage(broker_id, report),
                received_bytes=report.received_bytes,
            )

    def _forget(self, broker_id: int) -> None:
        for known in (self._report_digests, self.loads, self._cpu_window_start):
            known.pop(broker_id, None)

    def _cpu_usage(self, broker_id: int, report: ReportResponse) -> float:
        """Return the fraction of a core that the broker used during the last complete one-minute window."""
        now = _CpuSample(report.broker.incarnation, self._loop.time(), report.processor_ms)
        start = self._cpu_window_start.setdefault(broker_id, now)
        has_restarted = start.incarnation != now.incarnation
        elapsed_s = now.at - start.at
        if not has_restarted and elapsed_s < _CPU_WINDOW_S:
            return self.loads.get(broker_id, Load()).busy

        self._cpu_window_start[broker_id] = now
        if has_restarted:
            return 0.0

        # The CPU time includes all threads, but only the event loop can be the bottleneck, so cap it at one
        # core.
        used_s = (now.processor_ms - start.processor_ms) / 1000
        return min(1.0, used_s / elapsed_s)

    async def _request_report(self, broker_id: int) -> ReportResponse | None:
        """Request a broker's report of its load and the partitions that it leads. Return None if it does not
        respond.

        The request carries the hash of the previous report, so that an unchanged one is not sent again. It
        also carries the controller's findings, which the broker passes on to clients.
        """
        request = ReportRequest(
            known=self._report_digests.get(broker_id, b""),
            nodes_without_brokers=self._nodes_without_brokers,
            start_obstacles=self.start_obstacles,
            former_data=self.former_data,
            removed_folders=self.removed_folders,
            gone_brokers=self.gone_brokers,
            bytes_awaiting_room=self.bytes_awaiting_room.get(broker_id, {}),
            nearly_full_brokers=self.nearly_full_brokers,
        )

        # Every pass of the controller waits for this call. Use a short timeout for a broker that neither the
        # metadata leader nor the previous poll has reached.
        is_reachable = broker_id in self._heard_broker_ids or broker_id in self._report_digests
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S if is_reachable else _AWAY_TIMEOUT_S):
                connection = await self._client.connections.to(broker_id)
                response, _ = await self._client.call(connection, request, timeout=REPORT_TIMEOUT_S)
        except RaftlogError, TimeoutError:
            return None  # the broker is down or slow, or only this controller cannot reach it
        return response


def _metadata_with_entries_applied(image: MetadataState, frames: memoryview) -> MetadataState:
    """Return a copy of the metadata with these log entries applied. Unchanged parts are shared with the
    original.
    """
    newer = image.copy()
    position = 0
    while position < len(frames):
        entry = Entry.parse(frames, position)
        newer.apply(entry)
        position += len(entry.frame)
    return newer
