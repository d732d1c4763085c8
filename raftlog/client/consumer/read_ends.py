"""Decides where a bounded read ends, such as one with ``until="end"``, ``read_topic`` or a table's catch-up.

A bounded read includes every record that was committed before it began, or raises IncompleteRead.

Consumers cannot read past a partition's first open transaction. With the last stable offset, the leader
therefore reports where the committed records end. If they end later, the read waits until the last stable
offset has got there. The transaction of a dead producer ends at its timeout.

A transaction that commits during the wait may have records in other partitions too. After a wait, the read
therefore looks up all ends once more, and waits in the same way for those, until the same deadline. It does
not repeat that, because overlapping transactions could keep it waiting for ever. The ends are thus not a
snapshot across partitions.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import TRANSACTIONS_TOPIC
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.errors import IncompleteRead, RaftlogError
from raftlog.net.rpc_records import OFFSET_LATEST, READ_COMMITTED, OffsetAnswer
from raftlog.net.rpc_transactions import DescribeTransactionsRequest, OpenTransactionsRequest
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

OWN_WAIT_S: Final = 10.0
"""A read waits only this long for a transaction of its own process, because that transaction may be waiting
for the read.
"""
HANGING_AGE_S: Final = 16 * 60.0
"""A read does not wait for a transaction of this age that no coordinator reports. The age exceeds the longest
timeout that brokers allow by default, so the transaction is hanging, and will not end by itself.
"""
QUIET_WAIT_S: Final = 2.0
"""A read logs which transaction it waits for only after this time, because most transactions end sooner."""
_POLL_STEP_S: Final = 0.01
_POLL_S_MAX: Final = 0.2
_NAMING_TIMEOUT_S: Final = 2.0
_PARTITIONS_NAMED_MAX: Final = 10


@dataclass(slots=True)
class _Blocker:
    """An open transaction that holds back committed records."""

    identity: Identity
    seen_at: float
    """The time at which the read began to wait for this transaction."""
    age_s: float = 0.0
    held_back: dict[PartitionView, range] = field(default_factory=dict)
    transactional_id: str | None = None
    is_looked_up: bool = False
    """True once the coordinators were asked for ``transactional_id``, which they may not report."""
    is_logged: bool = False

    @property
    def is_hanging(self) -> bool:
        return self.is_looked_up and self.transactional_id is None and self.age_s >= HANGING_AGE_S

    def __str__(self) -> str:
        views = sorted(self.held_back, key=lambda view: (view.topic, view.index))
        ranges = ", ".join(
            f"{self.held_back[view][0]} to {self.held_back[view][-1]} of {view}"
            for view in views[:_PARTITIONS_NAMED_MAX]
        )
        if len(views) > _PARTITIONS_NAMED_MAX:
            ranges += f" and more in {len(views) - _PARTITIONS_NAMED_MAX} other partitions"

        name = repr(self.transactional_id)
        if self.transactional_id is None:
            name = f"of producer {self.identity.producer_id}"
        return f"the open transaction {name} holds back the offsets {ranges}"


class ReadEnds:
    """Finds the end offsets of one bounded read.

    Args:
        cluster: The client on whose event loop the lookups run.
        isolation: With READ_UNCOMMITTED, the read ends at the high watermark, and never waits.
        is_abandoned: Returns True once the reader is closed, which ends the wait.
        on_waiting: Called several times a second while the read waits for an open transaction.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        isolation: int = READ_COMMITTED,
        is_abandoned: Callable[[], bool] = lambda: False,
        on_waiting: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_waiting = on_waiting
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
        """Wait until the records that were committed at :meth:`find_stable` are readable.

        Args:
            timeout: The longest wait in seconds, or None to wait for as long as a transaction stays open.

        Returns:
            The end offsets, which replace those of :meth:`find_stable`.

        Raises:
            IncompleteRead: The timeout has expired, the transaction is hanging, or it belongs to this process
                and has held back the records for OWN_WAIT_S.
        """
        if self._isolation != READ_COMMITTED:
            return {}

        clock = asyncio.get_running_loop().time
        deadline = inf if timeout is None else clock() + timeout
        ends = await self._wait_for_stable_offsets(views, deadline)
        if all(end == self._latest_responses[view].offset for view, end in ends.items()):
            return ends

        # A transaction may have committed during the wait, and may have records in other partitions too. Look
        # up all ends once more. That lookup gets a little time even if the deadline has passed.
        try:
            async with _timeout_at(max(deadline, clock()) + 2 * _POLL_S_MAX):
                await self.find_stable(views)
        except TimeoutError:  # A leader was lost. The first ends include all that the read must return.
            return ends
        return await self._wait_for_stable_offsets(views, deadline)

    async def _wait_for_stable_offsets(
        self, views: Sequence[PartitionView], deadline: float
    ) -> dict[PartitionView, int]:
        """Wait for what was committed at the latest lookup, and return the last stable offsets."""
        clock = asyncio.get_running_loop().time
        ends = {view: self._latest_responses[view].offset for view in views}
        blocked = [view for view in views if self._latest_responses[view].committed_end > ends[view]]
        if not blocked:
            return ends

        blockers = await self._find_blockers(blocked, ends, earlier=[])
        attempts = count(1)
        while blockers and not self._is_abandoned():
            self._on_waiting()
            await self._report(blockers, deadline)
            await asyncio.sleep(min(next(attempts) * _POLL_STEP_S, _POLL_S_MAX, max(deadline - clock(), 0)))

            blocked = [view for blocker in blockers for view in blocker.held_back]
            try:
                async with _timeout_at(max(deadline, clock()) + _POLL_S_MAX):
                    blockers = await self._find_blockers(blocked, ends, earlier=blockers)
            except TimeoutError:
                # A leader was lost. At the deadline, the error names what the leaders have last reported.
                if clock() < deadline:
                    raise
        return ends

    async def _find_blockers(
        self, views: Sequence[PartitionView], ends: dict[PartitionView, int], earlier: Sequence[_Blocker]
    ) -> list[_Blocker]:
        """Update ``ends``, and return the transactions that still hold back committed records."""
        responses = await asyncio.gather(
            *(
                self._cluster.call_leader(
                    view, OpenTransactionsRequest(view.topic_id, view.index), timeout=LOOKUP_TIMEOUT_S
                )
                for view in views
            )
        )

        held_back: dict[Identity, dict[PartitionView, range]] = {}
        ages_s: dict[Identity, float] = {}
        for view, (state, _) in zip(views, responses, strict=True):
            ends[view] = state.last_stable
            # The log may have become shorter since the lookup, if the topic allows unclean elections.
            committed_end = min(self._latest_responses[view].committed_end, state.committed)
            if state.last_stable < committed_end:
                oldest = state.open[0]  # The oldest open transaction holds back the last stable offset.
                identity = Identity(oldest.producer_id, oldest.epoch)
                held_back.setdefault(identity, {})[view] = range(state.last_stable, committed_end)
                ages_s[identity] = (state.now_ms - oldest.start_ms) / 1000

        known = {blocker.identity: blocker for blocker in earlier}
        now = asyncio.get_running_loop().time()
        blockers = [known.get(identity) or _Blocker(identity, now) for identity in held_back]
        for blocker in blockers:
            blocker.held_back = held_back[blocker.identity]
            blocker.age_s = ages_s[blocker.identity]
        return blockers

    async def _report(self, blockers: Sequence[_Blocker], deadline: float) -> None:
        """Log the transactions that delay the read, and raise IncompleteRead if it may wait no longer."""
        clock = asyncio.get_running_loop().time
        for blocker in blockers:
            waited_s = clock() - blocker.seen_at
            left_s = deadline - clock()
            # With a short timeout, the id is looked up halfway, so that the error is not late.
            if not blocker.is_looked_up and waited_s >= min(QUIET_WAIT_S, left_s):
                await self._look_up_ids(blockers, min(max(left_s, _POLL_S_MAX), _NAMING_TIMEOUT_S))

            is_own = self._cluster.identities.is_own_transaction(blocker.identity)
            if left_s <= 0 or blocker.is_hanging or (is_own and waited_s >= OWN_WAIT_S):
                raise IncompleteRead(
                    f"this read cannot return all committed records, because {blocker}",
                    hint=self._remedy_for(blocker, is_own=is_own),
                )
            if waited_s >= QUIET_WAIT_S and not blocker.is_logged:
                blocker.is_logged = True
                log.warning("this read waits, because %s (%s)", blocker, self._how_to_abort(blocker))

    async def _look_up_ids(self, blockers: Sequence[_Blocker], timeout: float) -> None:
        """Set the transactional ids that the user may see and that the coordinators report in time."""
        names: dict[Identity, str] = {}

        async def ask(view: PartitionView) -> None:
            request = DescribeTransactionsRequest(view.topic_id, view.index)
            response, _ = await self._cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
            for row in response.transactions:
                names[Identity(row.producer_id, row.epoch)] = row.transactional_id

        # Without an id, messages name the transaction by its producer.
        with suppress(RaftlogError, TimeoutError):
            async with asyncio.timeout(timeout):
                topic = await self._cluster.topic(TRANSACTIONS_TOPIC, timeout=LOOKUP_TIMEOUT_S)
                await asyncio.gather(*map(ask, topic.partitions), return_exceptions=True)

        for blocker in blockers:
            blocker.is_looked_up = True
            blocker.transactional_id = names.get(blocker.identity, blocker.transactional_id)

    def _remedy_for(self, blocker: _Blocker, *, is_own: bool) -> str:
        if is_own:
            return "this process has opened the transaction, so read before it begins or after it has ended"
        if blocker.is_hanging:
            return f"it has outlasted its timeout, so find it with {self._list_command(blocker)} and abort it"
        return f"read again, or with a longer timeout; {self._how_to_abort(blocker)}"

    def _how_to_abort(self, blocker: _Blocker) -> str:
        cluster = self._cluster.name
        prefix = "if its producer has died, it ends at its timeout, or"
        if blocker.transactional_id is not None:
            abort = shell_command("raftlog transactions abort", blocker.transactional_id, cluster=cluster)
            return f"{prefix} with {abort}"
        return f"{prefix} you can find it with {self._list_command(blocker)} and abort it"

    def _list_command(self, blocker: _Blocker) -> str:
        topic = min(view.topic for view in blocker.held_back)
        return shell_command("raftlog transactions list", topic=topic, cluster=self._cluster.name)


def _timeout_at(deadline: float) -> asyncio.Timeout:
    return asyncio.timeout_at(None if deadline == inf else deadline)
