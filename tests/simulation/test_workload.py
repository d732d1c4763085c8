"""A few seeds of the simulator, and bugs planted one at a time, each of which must be found within a few
seeds."""

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from raftlog.broker.replication.replica import Replica
from raftlog.raft import leader
from raftlog.raft.durability import Durability
from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Append, HardState, Role
from raftlog.state import producers
from raftlog.state.partition import PartitionState
from raftlog.storage import store
from raftlog.storage.journal import scan
from raftlog.storage.journal.scan import JournalScan
from raftlog.storage.store import BrokerStore
from simulator.checks.history import History
from simulator.run import Verdict, run_once
from simulator.swarm import Profile, draw
from simulator.workloads.bounded_reads import ReadsProfile
from simulator.workloads.workload import Workload

SEEDS = (1, 5, 6, 8, 9, 11, 15, 35, 46)
"""Short seeds that together have all kinds of faults. `make simulate` runs 500 seeds, and checks that every
kind of fault and event occurs."""
SEEDS_TWICE = (5, 46, 6, 35)
CANARY_SEEDS_MAX = 40


def run(profile: Profile) -> tuple[History, int]:
    workload = Workload(profile)
    try:
        history = workload.run()
        return history, workload.cluster.loop.trace
    finally:
        workload.close()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", SEEDS)
def test_guarantees_hold(seed: int) -> None:
    result = run_once(draw(seed))
    assert result.verdict is Verdict.GOOD, f"{result.text}\n{result.events}\n{result.stack}"
    enough = result.profile.values // 2
    assert result.counts["sends ok"] >= enough, "too few sends succeeded for the checks to mean much"
    assert result.counts["records polled"], "no records were consumed"


@pytest.mark.slow
def test_brokers_repair_damaged_files():
    result = run_once(Profile(1, values=60, large_values=0.4, fault_count=8, weights={"bit rot": 1.0}))
    assert result.verdict is Verdict.GOOD, result.text
    assert result.counts["repairs"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS_TWICE)
def test_a_seed_repeats_its_run(seed: int) -> None:
    history, trace = run(draw(seed))
    assert (history, trace) == run(draw(seed))
    assert trace != run(Profile(seed, values=5, fault_count=0))[1]


@pytest.mark.slow
def test_garbage_collection_does_not_change_a_run_with_abandoned_transactions() -> None:
    def trace(collect) -> int:
        workload = Workload(Profile(1, values=5, fault_count=0, reads=ReadsProfile(writes=16)))
        for seconds in range(2, 20, 2):
            workload.cluster.loop.call_later(seconds, collect)
        gc.disable()
        try:
            workload.run()
            return workload.cluster.loop.trace
        finally:
            gc.enable()
            workload.close()

    assert trace(gc.collect) == trace(lambda: None)


Patch = pytest.MonkeyPatch


def acknowledge_before_sync(patch: Patch) -> None:
    append_and_tell = BrokerStore.append

    def append(self: BrokerStore, log: Any, append: Append, done: Callable[[None], None]) -> None:
        append_and_tell(self, log, append, lambda _error: None)
        asyncio.get_running_loop().call_soon(done, None)

    patch.setattr(BrokerStore, "append", append)


def vote_not_written(patch: Patch) -> None:
    take = RawNode._take_append

    def take_append(self: RawNode) -> Append | None:
        append = take(self)
        if append is None or append.hard_state is None:
            return append
        forgetful = HardState(append.hard_state.term, 0, append.hard_state.commit)
        return msgspec.structs.replace(append, hard_state=forgetful)

    patch.setattr(RawNode, "_take_append", take_append)


def promises_not_held_back(patch: Patch) -> None:
    """Send votes and similar messages before the term and the vote are synced."""

    def assign(self: Durability) -> list[Any]:
        messages, self.messages_without_write = self.messages_without_write, []
        return messages

    patch.setattr(Durability, "assign", assign)


def duplicates_not_recognised(patch: Patch) -> None:
    patch.setattr(producers, "find_duplicate", lambda _known, _header: None)


def producers_forgotten_by_a_new_leader(patch: Patch) -> None:
    begin = Replica._begin_serving

    def begin_serving(self: Replica[Any]) -> None:
        if isinstance(self.machine, PartitionState):
            self.machine.producers.clear()
        begin(self)

    patch.setattr(Replica, "_begin_serving", begin_serving)


def committed_by_one(patch: Patch) -> None:
    patch.setattr(leader, "quorum_index", lambda _conf, match: max(match.values()))


def served_before_the_no_op(patch: Patch) -> None:
    patch.setattr(RawNode, "serving", property(lambda self: self._node.role is Role.LEADER))


def recovered_bytes_not_synced(patch: Patch) -> None:
    async def nothing(*_: object) -> None:
        pass

    patch.setattr(store, "rewrite_unsynced", nothing)


def recovery_cuts_below_the_floor(patch: Patch) -> None:
    """Make recovery treat the last tenth of the journal as torn, even if it was synced."""
    check = scan._check_files

    def cut(scan: JournalScan, sequence_min: int) -> None:
        check(scan, sequence_min)
        if scan.files and scan.files[-1].header_valid:
            last = scan.files[-1]
            records = list(last.records())
            if len(records) > 10:
                last.end = records[-len(records) // 10].position

    patch.setattr(scan, "_check_files", cut)


CANARIES = [
    acknowledge_before_sync,
    vote_not_written,
    promises_not_held_back,
    duplicates_not_recognised,
    producers_forgotten_by_a_new_leader,
    committed_by_one,
    served_before_the_no_op,
    recovered_bytes_not_synced,
    recovery_cuts_below_the_floor,
]


@pytest.mark.slow
@pytest.mark.parametrize("plant", CANARIES, ids=[plant.__name__ for plant in CANARIES])
def test_a_planted_bug_is_found(plant: Callable[[Patch], None], monkeypatch: Patch) -> None:
    plant(monkeypatch)
    for seed in range(CANARY_SEEDS_MAX):
        try:
            run(draw(seed))
        except Exception:  # noqa: BLE001 - any failure counts as detection
            return
    pytest.fail(f"{plant.__name__} was not found within {CANARY_SEEDS_MAX} seeds")
