"""A cut (cluster snapshot in the archive) contains each transaction either completely or not at all.

This must hold although the brokers record their log positions for the cut at different times.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from raftlog.archive.cuts import RUNNING, CutIndex, newest_cut
from raftlog.broker.archiving.cuts import cut_maker
from raftlog.errors import RaftlogError
from raftlog.net.rpc_archive import MarkRequest
from simulator.checks.whole_cuts import Transactions
from tests.broker.archiving.archive_kit import Cutting
from tests.broker.host_kit import TOPIC

LATE_S = 0.3
"""During a cut (cluster snapshot), the partition's leader records its log positions this many seconds later
than the other brokers.
"""


class Committing(Cutting):
    """A cluster that runs short transactions continuously.

    For each cut (cluster snapshot), the brokers record their log positions. ``marked`` is called when all of
    them except the partition's leader have done so.
    """

    def __init__(self, seed: int, marked: Callable[[], None]) -> None:
        super().__init__(seed, archive_interval_ms=1000)
        part = self.cluster.brokers[self.leader_id or 0].cut_participant
        serve = part.serve

        async def mark_late(request: Any) -> Any:
            if isinstance(request, MarkRequest):
                await asyncio.sleep(LATE_S / 3)
                marked()
                await asyncio.sleep(LATE_S * 2 / 3)
            return await serve(request)

        part.serve = mark_late  # type: ignore[method-assign]
        for number in range(3):
            self.loop.run_as(f"writer-{number}", self._commit(number))

    async def _commit(self, number: int) -> None:
        log = self.log(f"writer-{number}")
        while True:
            with suppress(RaftlogError):
                async with log.producer(transactional_id=f"{number}", linger_ms=0) as producer:
                    while True:
                        async with producer.transaction() as transaction:
                            await transaction.send(TOPIC, b"value")
                        await asyncio.sleep(0.05)

    def coordinator(self) -> tuple[int, Any]:
        """Return the broker id and the replica that lead ``__transactions``, or (-1, None) if it has no
        leader.
        """
        leaders = (
            (broker_id, replica)
            for broker_id, broker in self.cluster.brokers.items()
            for replica in broker.replicas
            if replica.staged is not None and replica.log.spec.topic == "__transactions"
        )
        return next(leaders, (-1, None))

    def move_coordinator(self) -> None:
        """Transfer the transaction coordinator to a broker that does not lead the partition."""
        broker_id, replica = self.coordinator()
        if replica is not None:
            other = next(each for each, at in replica.hosts.items() if at not in (broker_id, self.leader_id))
            broker = self.cluster.brokers[broker_id]
            replica.node.transfer_leadership(other, broker.now_ms())
            broker.mark(replica)

    def separate(self) -> None:
        """Make sure that the partition and the transaction coordinator are led by different brokers."""
        self.wait(lambda: self.coordinator()[1] is not None)
        if self.coordinator()[0] == self.leader_id:
            self.move_coordinator()
            self.wait(lambda: self.coordinator()[0] not in (-1, self.leader_id))

    def check_cuts(self, count: int) -> None:
        """Check each of the next ``count`` cuts for partial transactions."""
        for _ in range(count):
            number = self.newest().number
            self.wait(lambda number=number: self.newest().number > number, 100.0)
            self.cluster.run(self._check(), node="auditor")

    async def _check(self) -> None:
        cut = await newest_cut(self.bucket)
        assert cut is not None
        assert cut.kind == RUNNING
        pieces = await CutIndex.read(self.bucket, cut)
        ends = {group: pieces.end(*group)[0] for group in pieces.groups}
        known = await Transactions.read(self.cluster)
        assert len(known.decisions) > 10
        assert not known.torn_in(ends)


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow the coordinators to be paused for two seconds during each cut (cluster snapshot)."""
    monkeypatch.setattr(cut_maker, "HOLD_MS", 2000)
    monkeypatch.setattr(cut_maker, "_RUN_TO_PAUSE_RATIO", 0)


@pytest.mark.slow
def test_coordinators_wait_until_all_brokers_have_marked_their_positions() -> None:
    host = Committing(71, lambda: None)
    host.separate()
    host.check_cuts(3)
    host.cluster.close()


@pytest.mark.slow
def test_the_mark_of_a_deposed_coordinator_is_ignored() -> None:
    moves: list[Committing] = []
    host = Committing(72, lambda: moves and moves.pop().move_coordinator())  # type: ignore[func-returns-value]
    host.separate()
    for _ in range(2):
        moves.append(host)
        host.check_cuts(1)
    host.cluster.close()
