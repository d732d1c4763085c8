"""A cut (cluster snapshot in the archive) contains each transaction either completely or not at all, even
when brokers mark the positions of their Raft groups at different times.
"""

from __future__ import annotations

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
from tests.broker.archiving.test_cut_maker import Cutting
from tests.broker.host_kit import TOPIC

LATE_S = 0.3
"""So much later than the others the partition's leader marks its groups."""


class Committing(Cutting):
    """Short transactions follow one another. ``marked`` is called when all brokers have marked their groups
    but the one that leads the partition."""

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
        """(broker id, replica) of the leader of ``__transactions``; (-1, None): there is none now."""
        leaders = (
            (broker_id, replica)
            for broker_id, broker in self.cluster.brokers.items()
            for replica in broker.replicas
            if replica.staged is not None and replica.log.spec.topic == "__transactions"
        )
        return next(leaders, (-1, None))

    def move_coordinator(self) -> None:
        """To a broker that does not lead the partition."""
        broker_id, replica = self.coordinator()
        if replica is not None:
            other = next(each for each, at in replica.hosts.items() if at not in (broker_id, self.leader_id))
            broker = self.cluster.brokers[broker_id]
            replica.node.transfer_leadership(other, broker.now_ms())
            broker.mark(replica)

    def separate(self) -> None:
        """Have other brokers lead the partition and the coordinators."""
        self.wait(lambda: self.coordinator()[1] is not None)
        if self.coordinator()[0] == self.leader_id:
            self.move_coordinator()
            self.wait(lambda: self.coordinator()[0] not in (-1, self.leader_id))

    def check_cuts(self, count: int) -> None:
        """Check so many further cuts."""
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
    """Coordinators may be held for long."""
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
