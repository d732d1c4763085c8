"""Asks the brokers what has changed: the metadata's leader for new entries, and others what they lead."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.controller.agenda import Agenda
from raftlog.controller.sizing import Load
from raftlog.errors import RaftlogError
from raftlog.net.rpc import MetadataRequest
from raftlog.net.rpc_cluster import ImageRequest, ImageResponse, ReportRequest, ReportResponse
from raftlog.raft.types import Entry
from raftlog.state.metadata import MetadataState

CALL_TIMEOUT_S: Final = 5.0
REPORT_TIMEOUT_S: Final = 1.0
_AWAY_TIMEOUT_S: Final = 0.2
"""For a broker that nobody has heard lately: each look waits for it."""
_SOON_S: Final = 2.0
"""For a leader that has answered in the look before. If it is silent now, another one leads by then."""
_IN_TURN: Final = 32
"""Of the brokers of which nothing new is expected, so many are asked in one look."""
_BUSY_OVER_S: Final = 60.0
_NODE_ID_CHARS: Final = 12


class Look(NamedTuple):
    """What the brokers have said."""

    image: MetadataState
    heard: frozenset[int]
    """Brokers that the metadata's leader hears."""
    answering: frozenset[int]
    """Brokers that have answered when they were asked last."""
    voters: frozenset[int]


class Observer:
    """Keeps an agenda up to date.

    Args:
        client: a client of the cluster with the role of a controller.

    Attributes:
        agenda: what it has seen.
        image: the last known metadata, or None.
        loads: broker id -> its load, of those that answer.
    """

    def __init__(self, client: ClusterClient) -> None:
        self.agenda: Final = Agenda()
        self.image: MetadataState | None = None
        self.loads: dict[int, Load] = {}
        self._client = client
        self._loop = asyncio.get_running_loop()
        self._patience_s = CALL_TIMEOUT_S
        self._term = 0
        """Of the leader from which ``image`` is."""
        self._heard: frozenset[int] = frozenset()
        self._digests: dict[int, bytes] = {}
        """Broker id -> of its last report, for those that answer."""
        self._busy_since: dict[int, tuple[int, float, int]] = {}
        """Broker id -> (incarnation, time, processor time) at the beginning of the current minute."""
        self._turn = 0
        self._nodes_without_brokers: dict[str, list[str]] = {}

    def announce(self, reasons: Mapping[str, str]) -> None:
        """Tell the brokers, with the next requests, why nodes have no broker. They report it to clients.

        Args:
            reasons: Node id -> the reason.
        """
        self._nodes_without_brokers = {}
        for node_id, reason in sorted(reasons.items()):
            self._nodes_without_brokers.setdefault(reason, []).append(node_id[:_NODE_ID_CHARS])

    async def look(self) -> Look:
        """Find out what has changed.

        Raises:
            RaftlogError: no broker has the metadata.
        """
        image, answer = await self.newest_image()
        self.agenda.follow(image)
        for broker_id in self._digests.keys() - image.brokers.keys():
            self._forget(broker_id)
        heard, before = frozenset(answer.heard), self._heard
        self._heard = heard
        doubtful = image.brokers.keys() - (heard & before & self._digests.keys())
        moving = {broker_id for partition in self.agenda.unsettled() for _, broker_id in partition.members}
        asked = doubtful | moving | self._next_in_turn(list(image.brokers))
        await self._ask(asked)
        more = {broker_id for partition in self.agenda.unsettled() for _, broker_id in partition.members}
        await self._ask(more - asked)  # others lead what a broker has lost
        return Look(image, heard, frozenset(self._digests), frozenset(answer.voters))

    def _next_in_turn(self, brokers: list[int]) -> set[int]:
        self._turn += _IN_TURN
        return {brokers[(self._turn + each) % len(brokers)] for each in range(min(_IN_TURN, len(brokers)))}

    async def newest_image(self) -> tuple[MetadataState, ImageResponse]:
        """The metadata, and what else their leader has said.

        Raises:
            RaftlogError: no broker has them.
        """
        image, client = self.image, self._client
        request = ImageRequest(-1 if image is None else image.applied_index, self._term)
        patience_s, self._patience_s = self._patience_s, CALL_TIMEOUT_S
        answer, payload = await client.call_leader(client.metadata_view, request, timeout=patience_s)
        listed, _ = await client.call_leader(client.metadata_view, MetadataRequest([]), timeout=patience_s)
        client.connections.learn(listed.brokers)
        self._patience_s = _SOON_S
        if image is None or (payload and not answer.are_entries):
            image = MetadataState.restore(payload)
        elif payload:
            image = _with_entries(image, payload)
        self.image, self._term = image, answer.term
        return image, answer

    async def _ask(self, broker_ids: Collection[int]) -> None:
        asked = sorted(broker_ids)
        reports: Iterable[ReportResponse | None] = await asyncio.gather(*map(self._report, asked))
        for broker_id, report in zip(asked, reports, strict=True):
            if report is None:
                self.agenda.reported(broker_id, ())
                self._forget(broker_id)
                continue
            if not report.digest or report.digest != self._digests.get(broker_id):
                self.agenda.reported(broker_id, report.leads)
            self._digests[broker_id] = report.digest
            self.loads[broker_id] = Load(report.held_bytes, report.free_bytes, self._busy(broker_id, report))

    def _forget(self, broker_id: int) -> None:
        for known in (self._digests, self.loads, self._busy_since):
            known.pop(broker_id, None)

    def _busy(self, broker_id: int, report: ReportResponse) -> float:
        """The share of a core that the broker has used in the last whole minute."""
        now = report.broker.incarnation, self._loop.time(), report.processor_ms
        incarnation, since_s, before_ms = self._busy_since.setdefault(broker_id, now)
        if incarnation == now[0] and now[1] - since_s < _BUSY_OVER_S:
            return self.loads.get(broker_id, Load()).busy
        self._busy_since[broker_id] = now
        # Other threads than the event loop's count too, but only that one can be too busy.
        return min(1.0, (now[2] - before_ms) / 1000 / (now[1] - since_s)) if incarnation == now[0] else 0.0

    async def _report(self, broker_id: int) -> ReportResponse | None:
        request = ReportRequest(self._digests.get(broker_id, b""), self._nodes_without_brokers)
        is_there = broker_id in self._heard or broker_id in self._digests
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S if is_there else _AWAY_TIMEOUT_S):
                connection = await self._client.connections.to(broker_id)
                answer, _ = await self._client.call(connection, request, timeout=REPORT_TIMEOUT_S)
        except (RaftlogError, TimeoutError):
            return None  # it is away or slow, or only this controller cannot reach it
        return answer


def _with_entries(image: MetadataState, frames: memoryview) -> MetadataState:
    """The metadata after these entries. What they do not change stays the same object."""
    newer, position = image.copy(), 0
    while position < len(frames):
        entry = Entry.parse(frames, position)
        newer.apply(entry)
        position += len(entry.frame)
    return newer
