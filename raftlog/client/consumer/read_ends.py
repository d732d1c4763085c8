"""Decides where a bounded read ends, such as one with ``until="end"``, ``read_topic`` or a table's catch-up.

A bounded read includes every record that was committed before it began, or warns that some are held back.

Consumers cannot read past a partition's first open transaction. With the last stable offset, the leader
therefore reports where the committed records end. If they end later, the read waits until the last stable
offset has got there.

A transaction that commits during the wait may have records in other partitions too. After a wait, the read
therefore looks up all ends once more, and waits in the same way for those, until the same deadline. It does
not repeat that, because overlapping transactions could keep it waiting for ever. The ends are thus not a
snapshot across partitions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import count
from math import inf
from typing import Final, NamedTuple, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import TRANSACTIONS_TOPIC
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.errors import RaftlogError
from raftlog.net.rpc import OFFSET_LATEST, READ_COMMITTED, OffsetAnswer
from raftlog.net.rpc_transactions import DescribeTransactionsRequest, OpenTransactionsRequest
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

WAIT_AGE_S: Final = 10.0
"""A read waits for an open transaction only until it has this age. A longer wait could deadlock a task that
has an open transaction and calls a child which reads.
"""
_POLL_STEP_S: Final = 0.01
_POLL_S_MAX: Final = 0.2
_NAMING_TIMEOUT_S: Final = 2.0
_PARTITIONS_NAMED_MAX: Final = 10


class _HeldBack(NamedTuple):
    """The offsets of a partition that a read does not get."""

    view: PartitionView
    offsets: range


_HeldBackBy: TypeAlias = dict[Identity, list[_HeldBack]]
"""What each transaction still held back when the read stopped waiting for it."""


class ReadEnds:
    """Finds the end offsets of one bounded read.

    Args:
        cluster: The client on whose event loop the lookups run.
        isolation: With READ_UNCOMMITTED, the read ends at the high watermark, and never waits or warns.
        is_abandoned: Returns True once the reader is closed, which ends the wait.
        warns: False for a read that only prepares another one, which will warn.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        isolation: int = READ_COMMITTED,
        is_abandoned: Callable[[], bool] = lambda: False,
        *,
        warns: bool = True,
    ) -> None:
        self._warns = warns
        self._cluster = cluster
        self._isolation = isolation
        self._is_abandoned = is_abandoned
        self._latest_responses: dict[PartitionView, OffsetAnswer] = {}

    async def find(self, views: Sequence[PartitionView], timeout: float | None = None) -> list[int]:
        """Return the offset at which the read ends in each partition. See :meth:`wait_for_committed`."""
        ends = await self.find_stable(views)
        later_ends = await self.wait_for_committed(views, timeout)
        return [later_ends.get(view, end) for view, end in zip(views, ends, strict=True)]

    async def find_stable(self, views: Sequence[PartitionView]) -> list[int]:
        """Return the offset up to which each partition is readable now."""
        finder = OffsetFinder(self._cluster, self._isolation)
        return await finder.find_each(views, OFFSET_LATEST, self._latest_responses)

    async def wait_for_committed(
        self, views: Sequence[PartitionView], timeout: float | None = None
    ) -> dict[PartitionView, int]:
        """Wait until the records that were committed at :meth:`find_stable` are readable, or else warn.

        Args:
            timeout: The longest wait in seconds. Looking up the id of a blocking transaction for the warning
                may take a quarter of that in addition.

        Returns:
            The end offsets, which replace those of :meth:`find_stable`.
        """
        if self._isolation != READ_COMMITTED:
            return {}

        if timeout is None:
            timeout = inf
        clock = asyncio.get_running_loop().time
        deadline = clock() + min(timeout, WAIT_AGE_S)
        ends, held_back = await self._wait_for_stable_offsets(views, deadline)

        # ``_latest_responses`` still holds the ends from before the wait. If one has moved, a transaction may
        # have committed meanwhile, and may have records in other partitions too. Look up all ends once more:
        # ``find_stable`` stores them in ``_latest_responses``, where the second wait reads them.
        has_any_end_moved = any(end != self._latest_responses[view].offset for view, end in ends.items())
        if has_any_end_moved:
            # The second lookup gets a little time even if the deadline has passed. If a leader is lost now,
            # the read keeps the first ends, which include all that it must return.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(max(deadline, clock()) + 2 * _POLL_S_MAX):
                    await self.find_stable(views)
                    ends, held_back = await self._wait_for_stable_offsets(views, deadline)

        if held_back and self._warns:
            names = await self._transactional_ids(min(timeout / 4, _NAMING_TIMEOUT_S))
            for identity, held in held_back.items():
                self._warn(identity, names.get(identity), held)
        return ends

    async def _wait_for_stable_offsets(
        self, views: Sequence[PartitionView], deadline: float
    ) -> tuple[dict[PartitionView, int], _HeldBackBy]:
        """Wait for what was committed at the latest lookup. Return the ends, and what is still held back."""
        ends = {view: self._latest_responses[view].offset for view in views}
        committed_ends = {view: self._latest_responses[view].committed_end for view in views}
        blocked = [view for view in views if committed_ends[view] > ends[view]]
        held_back: _HeldBackBy = {}
        later_ends = await asyncio.gather(
            *(
                self._wait_for_stable_offset(view, committed_ends[view], deadline, held_back)
                for view in blocked
            )
        )
        return ends | dict(zip(blocked, later_ends, strict=True)), held_back

    async def _wait_for_stable_offset(
        self, view: PartitionView, committed_end: int, deadline: float, held_back: _HeldBackBy
    ) -> int:
        """Wait for a partition's last stable offset to reach ``committed_end``, and return its last value.

        The wait ends early at the deadline, or once the blocking transaction is WAIT_AGE_S old. The offsets
        that the transaction still holds back are then added to ``held_back``.
        """
        cluster = self._cluster
        request = OpenTransactionsRequest(view.topic_id, view.index)
        attempts = count(1)
        state, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)

        while True:
            # The log may have become shorter than `committed_end`, if the topic allows unclean elections.
            if state.last_stable >= min(committed_end, state.committed) or self._is_abandoned():
                return state.last_stable

            # The oldest open transaction is the one that holds back the last stable offset.
            oldest = state.open[0]
            identity = Identity(oldest.producer_id, oldest.epoch)
            # Measure its age by the leader's clock.
            age_s = (state.now_ms - oldest.start_ms) / 1000
            left_s = min(WAIT_AGE_S - age_s, deadline - asyncio.get_running_loop().time())
            # This process cannot end its own transaction while it waits here.
            if left_s <= 0 or cluster.identities.is_own_transaction(identity):
                held = _HeldBack(view, range(state.last_stable, committed_end))
                held_back.setdefault(identity, []).append(held)
                return state.last_stable

            await asyncio.sleep(min(next(attempts) * _POLL_STEP_S, _POLL_S_MAX, left_s))
            # If the leader is lost now, the wait still ends in time, with what the leader has last reported.
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline + _POLL_S_MAX):
                    state, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)

    async def _transactional_ids(self, timeout: float) -> dict[Identity, str]:
        """Return the transactional ids that the user may see and that the coordinators report in time."""
        names: dict[Identity, str] = {}

        async def ask(view: PartitionView) -> None:
            request = DescribeTransactionsRequest(view.topic_id, view.index)
            response, _ = await self._cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
            for row in response.transactions:
                names[Identity(row.producer_id, row.epoch)] = row.transactional_id

        # Without an id, the warning names the transaction by its producer.
        with suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(timeout):
                topic = await self._cluster.topic(TRANSACTIONS_TOPIC, timeout=LOOKUP_TIMEOUT_S)
                await asyncio.gather(*map(ask, topic.partitions), return_exceptions=True)
        return names

    def _warn(self, identity: Identity, transactional_id: str | None, held_back: list[_HeldBack]) -> None:
        """Warn that an open transaction keeps the read from getting these offsets, and suggest a remedy."""
        held_back.sort(key=lambda part: (part.view.topic, part.view.index))
        ranges = ", ".join(
            f"{offsets[0]} to {offsets[-1]} of {view}" for view, offsets in held_back[:_PARTITIONS_NAMED_MAX]
        )
        if len(held_back) > _PARTITIONS_NAMED_MAX:
            ranges += f" and more in {len(held_back) - _PARTITIONS_NAMED_MAX} other partitions"

        remedy = self._remedy_for(identity, transactional_id, topic=held_back[0].view.topic)

        transaction = (
            f"of producer {identity.producer_id}" if transactional_id is None else repr(transactional_id)
        )
        log.warning(
            "this read lacks committed records, because the open transaction %s holds back the offsets "
            "%s. %s",
            transaction,
            ranges,
            remedy,
        )

    def _remedy_for(self, identity: Identity, transactional_id: str | None, topic: str) -> str:
        """Return a sentence that says what to do about an open transaction that holds back a read."""
        cluster = self._cluster
        if cluster.identities.is_own_transaction(identity):
            return "This process has opened the transaction, so read again once it has ended"
        if transactional_id is not None:
            abort_command = shell_command(
                "raftlog transactions abort", transactional_id, cluster=cluster.name
            )
            return f"Read again once it has ended. If its producer has died, end it with {abort_command}"

        list_command = shell_command("raftlog transactions list", topic=topic, cluster=cluster.name)
        return (
            f"Read again once it has ended. If its producer has died, find it with {list_command} and "
            "abort it"
        )
