"""Damaged snapshots are repaired from peers, and the operator is told of the damage."""

import pytest

from raftlog.errors import DamagedData
from raftlog.raft.types import HardState
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.damage import BrokenSnapshot
from raftlog.storage.snapshot_file import snapshot_path
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import Outcome, verify_files
from simulator.environment.disk import SimDisk
from tests.storage.repair.repair_kit import (
    flip_in,
    forget_indexes,
    open_store,
    remove,
    repaired,
    segments,
)
from tests.storage.storage_kit import append, contents, grow, run, snapshot_at, spec

# -- snapshots -----------------------------------------------------------------------------------------------


async def uncompacted(disk: SimDisk, *, term: int = 1) -> BrokerStore:
    """Create a store whose log has five segments, with a snapshot at the end of each full one."""
    store = await open_store(disk)
    log = await store.create(spec())
    while len(log.segments) < 5:
        await grow(store, log, 1, term=term)
        if log.is_segment_end(log.last_index):
            log.save_snapshot(snapshot_at(log, log.last_index))
    await store.flush()
    return store


async def compacted(disk: SimDisk) -> BrokerStore:
    """Create a store whose log starts after a snapshot, and has later snapshots too."""
    store = await uncompacted(disk)
    log = store.logs[1]
    await log.drop_prefix(log.segments[2].base_index - 1)
    assert log.first_index > 1
    return store


async def lend_snapshot(store: BrokerStore, peer: BrokerStore, damage: DamagedData) -> None:
    assert isinstance(damage, BrokenSnapshot)
    for index in damage.indexes:
        data, total = await peer.damage.read_snapshot_chunk(1, index, 0, 1 << 20)
        if total:
            await store.damage.replace_snapshot(1, index, data)
            return
    raise damage


def test_a_log_without_any_snapshot_gets_one() -> None:
    async def main() -> None:
        disk, other = SimDisk(), SimDisk()
        peer, store = await compacted(other), await compacted(disk)
        frames = await contents(store.logs[1])
        indexes = list(store.logs[1].snapshots)
        await store.close()
        for index in indexes:
            disk.flip(snapshot_path(1, index), 25)
        store = await open_store(disk)
        damage = await store.damage.next_damage(1)
        assert damage is not None
        assert str(damage) == str(store.damaged[1])
        with pytest.raises(DamagedData):
            await store.damage.replace_snapshot(1, indexes[0], disk.content(snapshot_path(1, indexes[0])))
        await lend_snapshot(store, peer, damage)
        assert await store.damage.next_damage(1) is None
        assert await contents(store.logs[1]) == frames
        # The snapshot just before the log's first entry is repaired too, because a follower may need it.
        damage = await store.damage.next_damage(1)
        assert damage is not None
        await lend_snapshot(store, peer, damage)
        assert await store.damage.next_damage(1) is None
        assert not store.damage.needing_repair
        assert (await store.logs[1].read_snapshot_chunk(indexes[0], 0, 1 << 20))[1] > 0
        await store.close()
        await peer.close()

    run(main())


def test_first_segment_and_snapshot_are_missing() -> None:
    async def main() -> None:
        disk, other = SimDisk(), SimDisk()
        peer, store = await compacted(other), await compacted(disk)
        frames, border = await contents(store.logs[1]), store.logs[1].first_index - 1
        await store.close()
        whole = segments(disk)
        remove(disk, next(iter(whole)))
        remove(disk, snapshot_path(1, border))
        store = await open_store(disk)
        damage = await store.damage.next_damage(1)
        assert isinstance(damage, BrokenSnapshot)
        assert damage.indexes == (border,)
        await lend_snapshot(store, peer, damage)
        await repaired(store, peer)
        assert segments(disk) == whole
        assert await contents(store.logs[1]) == frames
        await store.close()
        await peer.close()

    run(main())


def test_a_corrupted_boundary_snapshot_is_detected_when_it_is_sent() -> None:
    async def main() -> None:
        disk, other = SimDisk(), SimDisk()
        peer, store = await compacted(other), await compacted(disk)
        log: ReplicaLog = store.logs[1]
        border = log.first_index - 1
        disk.flip(snapshot_path(1, border), 30)
        with pytest.raises(Exception, match="cannot be sent"):
            await log.read_snapshot_chunk(border, 0, 100)
        assert store.damage.needing_repair == [1]
        damage = await store.damage.next_damage(1)
        assert damage is not None
        await lend_snapshot(store, peer, damage)
        assert await store.damage.next_damage(1) is None
        assert not store.damage.needing_repair
        assert (await log.read_snapshot_chunk(border, 0, 1 << 20))[0] == other.content(
            snapshot_path(1, border)
        )
        await store.close()
        await peer.close()

    run(main())


# -- damage reports ------------------------------------------------------------------------------------------


def test_verify_distinguishes_repairable_from_fatal_damage() -> None:
    async def main() -> None:
        base = SimDisk()
        store = await compacted(base)
        border = store.logs[1].first_index - 1
        await store.close()
        paths = list(segments(base))
        journal = next(path for path in base.paths() if path.startswith("journal/"))
        cases: dict[Outcome, list[str]] = {
            Outcome.REPAIR: [paths[0], paths[-1], snapshot_path(1, border)],
            Outcome.IGNORE: [paths[0].replace(".seg", ".idx")],
            Outcome.STOP: [journal, "MANIFEST"],
        }
        for outcome, files in cases.items():
            for path in files:
                disk = base.copy()
                disk.flip(path, len(disk.content(path)) // 2 if path.endswith(".seg") else 24)
                problems = (await verify_files(disk)).problems
                assert {problem.outcome for problem in problems} == {outcome}, (path, problems)
                assert str(outcome) in str(problems[0])

    run(main())


@pytest.mark.slow
def test_a_damaged_replica_adopts_its_peers_log_start_if_its_log_continues_from_there() -> None:
    """The peers have dropped the damaged entries before they could be repaired. The replica keeps its term,
    its vote and the later entries, even if it crashes in the process.
    """

    async def main() -> None:
        disk, other = SimDisk(), SimDisk()
        store, peer = await uncompacted(disk), await uncompacted(other)
        vote = HardState(7, 1, store.logs[1].last_index)
        await append(store, store.logs[1], [], vote)
        first_index = peer.logs[1].segments[2].base_index
        await peer.logs[1].drop_prefix(first_index - 1)
        await store.close()
        forget_indexes(disk)
        first = min(segments(disk))
        flip_in(disk, [first], 0.5)
        snapshot = other.content(snapshot_path(1, first_index - 1))
        store = await open_store(disk)
        with pytest.raises(DamagedData):
            await store.damage.start_after_snapshot(1, first_index - 1, snapshot[:-1])
        for _ in range(2):
            assert await store.damage.next_damage(1) is not None
            assert await store.damage.start_after_snapshot(1, first_index - 1, snapshot)
            assert await store.damage.next_damage(1) is None
            log = store.logs[1]
            assert log.first_index == first_index
            assert (log.recovered.hard_state.term, log.recovered.hard_state.vote) == (7, 1)
            assert await contents(log) == await contents(peer.logs[1])
            assert first not in segments(disk)
            disk = disk.kill()  # The journal has not recorded the new start of the log yet.
            store = await open_store(disk)
        await store.close()
        await peer.close()

    run(main())


def test_a_damaged_replica_waits_if_its_log_does_not_continue_from_its_peers_log_start() -> None:
    async def main() -> None:
        disk, other = SimDisk(), SimDisk()
        store, peer = await uncompacted(disk), await uncompacted(other, term=2)
        first_index = peer.logs[1].segments[2].base_index
        await peer.logs[1].drop_prefix(first_index - 1)
        await store.close()
        forget_indexes(disk)
        flip_in(disk, [min(segments(disk))], 0.5)
        whole = segments(disk)
        store = await open_store(disk)
        snapshot = other.content(snapshot_path(1, first_index - 1))
        assert not await store.damage.start_after_snapshot(1, first_index - 1, snapshot)
        assert await store.damage.next_damage(1) is not None
        assert segments(disk) == whole
        await store.close()
        await peer.close()

    run(main())
