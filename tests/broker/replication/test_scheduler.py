"""The order in which a broker lets its replicas send, write and apply."""

import asyncio
from typing import Any

from raftlog.broker.replication.scheduler import ReplicaScheduler


class Spy:
    """A fake broker that records its scheduler's actions. Its disk completes each write immediately."""

    def __init__(self) -> None:
        self.did: list[str] = []
        self.stored: list[Member] = []
        self.scheduler = ReplicaScheduler(self, self, self.processed, lambda: 0.0)  # type: ignore[arg-type]

    def flush(self) -> None:
        self.did.append("flush")

    def processed(self, replica: Any) -> None:
        self.did.append(f"{replica.name} may rest")

    def start_write(self) -> None:
        stored, self.stored = self.stored, []
        if stored:
            self.did.append("sync")
        for member in stored:
            self.scheduler.mark(member)  # type: ignore[arg-type]


class Member:
    """A fake replica that has one write to make."""

    def __init__(self, spy: Spy, name: str, *, leads: bool) -> None:
        self.spy = spy
        self.name = name
        self.is_marked = False
        self.staged = self if leads else None
        self._to_store = True

    def send_messages(self) -> bool:
        self.is_marked = False
        self.spy.did.append(f"{self.name} sends")
        return self._to_store

    def persist_entries(self) -> None:
        assert self._to_store, "a replica should be asked to persist entries only if it reported some"
        self._to_store = False
        self.spy.stored.append(self)
        self.spy.did.append(f"{self.name} stores")

    def apply_committed(self) -> None:
        self.spy.did.append(f"{self.name} applies")


class Answer:
    """A fake response that is sent in several parts, and has one part ready."""

    def __init__(self, spy: Spy) -> None:
        self.spy = spy

    def send(self) -> None:
        self.spy.did.append("a part leaves")


def carried_out(*leads: bool) -> list[str]:
    """Schedule each fake replica twice, and return what the scheduler does in one event loop iteration.

    Each argument creates one replica: a leader for True, and a follower for False.
    """

    async def main() -> list[str]:
        spy = Spy()
        members = [Member(spy, "leader" if each else "follower", leads=each) for each in leads]
        for member in members * 2:
            spy.scheduler.mark(member)  # type: ignore[arg-type]
        assert not spy.did, "nothing should happen before the next iteration of the event loop"
        await asyncio.sleep(0)
        found, spy.did = spy.did, []
        await asyncio.sleep(0)
        assert not spy.did
        return found

    return asyncio.run(main())


def test_a_follower_acknowledges_before_it_applies() -> None:
    did = carried_out(False)
    assert [each for each in did if each.startswith("follower") or each == "sync"] == [
        "follower sends",
        "follower stores",
        "sync",
        "follower sends",
        "follower applies",
        "follower may rest",
    ]
    assert did.index("flush", did.index("sync")) < did.index("follower applies")


def test_a_leader_sends_entries_and_responses_before_its_own_sync() -> None:
    did = carried_out(True)
    assert did[:5] == ["leader sends", "flush", "leader stores", "leader applies", "leader may rest"]
    assert did[5] == "sync"


def test_replicas_marked_in_one_iteration_share_a_frame_and_a_sync() -> None:
    did = carried_out(True, False, False)
    assert did[:4] == ["leader sends", "follower sends", "follower sends", "flush"]
    assert did.count("sync") == 1


def test_partial_responses_are_sent_before_the_sync_or_without_one() -> None:
    async def main() -> list[str]:
        spy = Spy()
        spy.scheduler.settle(Answer(spy).send)
        await asyncio.sleep(0)
        assert spy.did.count("a part leaves") == 1, (
            "the partial response should be sent even if no replica has work scheduled"
        )
        spy.did.clear()
        spy.scheduler.mark(Member(spy, "leader", leads=True))  # type: ignore[arg-type]
        spy.scheduler.settle(Answer(spy).send)
        await asyncio.sleep(0)
        return spy.did

    did = asyncio.run(main())
    assert did.index("a part leaves") < did.index("sync")


def test_a_failed_iteration_counts_as_processed() -> None:
    """The scheduler's count of processed work must catch up after an exception. Otherwise the broker would
    report for ever that it is behind with its messages.
    """

    async def main() -> None:
        spy = Spy()
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)

        def fail(replica: Any) -> None:
            spy.scheduler._processed = spy.processed
            raise RuntimeError("a bug")

        spy.scheduler._processed = fail
        for _ in range(2):
            spy.scheduler.mark(Member(spy, "leader", leads=True))  # type: ignore[arg-type]
            for _ in range(3):
                await asyncio.sleep(0)
        assert spy.scheduler.processed == spy.scheduler.marked

    asyncio.run(main())
