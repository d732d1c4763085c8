"""Compaction keeps the newest value of each key unchanged, whatever is written and whenever it runs."""

import asyncio
import random
from dataclasses import replace
from pathlib import Path

import pytest

from raftlog.errors import StorageFull
from raftlog.model.volume import Volume
from raftlog.record.batch import Compression
from raftlog.record.frame import Buffer
from raftlog.storage.disk import PART_BYTES
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.store import BrokerStore
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.volume_file import SYNC_BYTES, is_volume_name, volume_path
from raftlog.storage.volumes.volume_list import store_volume_list
from raftlog.storage.volumes.writer import VolumeWriter
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import DISK_ID, run
from tests.storage.volumes.volume_kit import CONFIG, D, Partition, WatchedDisk

HEADERS = (("trace", b"7"), ("none", None))


def no_damage(replica_id: int, volume: Volume) -> None:
    raise AssertionError((replica_id, volume))


async def take_step(partition: Partition[SimDisk], rng: random.Random) -> None:
    """Perform a random operation: a write, the end of a transaction, a no-op or a compaction."""
    step = rng.random()
    if step < 0.7:
        records = [
            (
                None if rng.random() < 0.02 else b"key %d" % min(rng.randrange(60), rng.randrange(60)),
                None if rng.random() < 0.2 else rng.randbytes(rng.randrange(60)),
            )
            for _ in range(rng.choice([1, 1, 2, 5, 12]))
        ]
        await partition.write(
            records,
            compression=rng.choice(list(Compression)),
            producer=rng.choice([-1, -1, 1, 2, 3]),
            headers=rng.choice([(), HEADERS]),
        )
    elif step < 0.9:
        await partition.end_transaction(rng.randint(1, 3), commit=rng.random() < 0.6)
    elif step < 0.95:
        await partition.append_noop()
    else:
        due = [0, partition.border, *(volume.end_offset for volume in partition.volumes)]
        starts = [partition.log_start, *(volume.end_offset for volume in partition.volumes[:1])]
        await partition.compact(
            tombstones_below=rng.choice(due), log_start=rng.choice(starts) if rng.random() < 0.3 else 0
        )


async def check(partition: Partition[D]) -> None:
    """Check that reading the volumes from various offsets returns the records that the model expects."""
    reader = VolumeReader(partition.disk, CONFIG, no_damage)
    expected = partition.expected()
    assert await partition.read(reader) == expected
    for offset in range(0, partition.border, 1 + partition.border // 8):
        found = await partition.read(reader, offset)
        assert found == [each for each in expected if each.offset >= offset]
    for volume, after in zip(partition.volumes, partition.volumes[1:], strict=False):
        assert volume.end_offset == after.base_offset
    assert sum(volume.record_count for volume in partition.volumes) == len(expected)
    tombstones = sum(each.value is None and each.key is not None for each in expected)
    assert sum(volume.tombstone_count for volume in partition.volumes) == tombstones
    reader.close()


@pytest.mark.parametrize("keys", [2, 100_000], ids=["in several runs", "in one run"])
def test_the_newest_removed_tombstone_is_reported_unless_its_key_has_returned(keys: int) -> None:
    async def main() -> None:
        config = replace(CONFIG, compaction_keys_bytes=24 * keys)
        partition = await Partition.create(SimDisk(random.Random(1)), config)

        async def fill_segment_and_compact(tombstones_below: int) -> None:
            end = partition.state.next_offset
            while not any(each.sealed and each.end_offset > end for each in partition.log.segments):
                await partition.write([(b"filler", bytes(500))])
                await partition.store.flush()
            await partition.compact(tombstones_below=tombstones_below)

        await partition.write([(b"a", b"1"), (b"a", None), (b"b", None), (b"c", None), (b"d", b"1")])
        await fill_segment_and_compact(0)
        assert partition.removed_tombstones_ends == []
        await partition.write([(b"c", b"back"), (b"e", None)])
        await fill_segment_and_compact(partition.border)
        assert partition.removed_tombstones_ends == [3], "the tombstone of b is at offset 2"
        await check(partition)
        await partition.store.close()

    run(main())


@pytest.mark.quick_cases("0-in one run")
@pytest.mark.parametrize("keys", [10, 100_000], ids=["in several runs", "in one run"])
@pytest.mark.parametrize("seed", range(8))
def test_the_newest_value_of_each_key_stays(seed: int, keys: int) -> None:
    async def main() -> None:
        rng = random.Random(seed)
        config = replace(CONFIG, compaction_keys_bytes=24 * keys)
        partition = await Partition.create(SimDisk(random.Random(1)), config)
        for _ in range(150):
            await take_step(partition, rng)
        for producer in (1, 2, 3):
            await partition.end_transaction(producer, commit=True)
        await partition.compact()
        assert len(partition.volumes) > 1
        await check(partition)
        await partition.store.close()

    run(main())


def test_volumes_may_end_within_a_segment_of_another_replica() -> None:
    """A replica whose log began with a snapshot can have different segment boundaries."""

    async def main() -> None:
        disks = [SimDisk(random.Random(1)) for _ in range(2)]
        partitions = [
            await Partition.create(disk, segment_bytes=size)
            for disk, size in zip(disks, (400, 1100), strict=True)
        ]
        for partition in partitions:
            for number in range(60):
                await partition.write([(b"%d" % (number % 7), b"%d" % number), (None, b"%d" % number)])
            if partition is partitions[0]:
                await partition.compact()
        one, other = partitions
        other.volumes = one.volumes
        for path in disks[0].paths():
            if is_volume_name(path):
                disks[1].put(path, disks[0].content(path))
        for number in range(60, 90):
            await other.write([(b"%d" % (number % 3), b"%d" % number)])
        await other.store.flush()
        assert one.volumes[-1].last_index not in [segment.last_index for segment in other.log.segments]
        await other.compact()
        await check(other)

    run(main())


def unfinished(partition: Partition[SimDisk]) -> list[str]:
    """Return the volume files on the disk that the partition does not refer to."""
    named = {volume_path(1, volume) for volume in partition.volumes}
    return [path for path in partition.disk.paths() if is_volume_name(path) and path not in named]


def test_a_full_disk_aborts_compaction_and_leaves_no_files() -> None:
    async def main() -> None:
        partition = await Partition.create(SimDisk(random.Random(1)))
        for number in range(100):
            await partition.write([(b"%d" % number, b"x" * 50)])
        await partition.store.flush()
        partition.disk.capacity = partition.disk.used_bytes + 4000
        with pytest.raises(StorageFull):
            await partition.compact()
        assert unfinished(partition) == []
        partition.disk.capacity = None
        await partition.compact()
        await check(partition)
        await partition.store.close()

    run(main())


@pytest.mark.slow
def test_a_compaction_can_be_cancelled_at_any_time() -> None:
    async def main() -> None:
        partition = await Partition.create(SimDisk(random.Random(1)))
        for number in range(60):
            await partition.write([(b"%d" % (number % 30), b"x" * 50)])
        await partition.store.flush()
        partition.config = replace(partition.config, compaction_bytes_per_s=1000)
        loop, seconds = asyncio.get_running_loop(), 0.0
        while not partition.volumes:
            seconds += 0.9
            compaction = loop.create_task(partition.compact())
            await asyncio.wait((compaction,), timeout=seconds)
            compaction.cancel()
            await asyncio.wait((compaction,))
            assert unfinished(partition) == []
        assert seconds > 5  # Throttling made the compaction slow enough to be cancelled several times.
        await check(partition)
        await partition.store.close()

    run(main())


def test_a_large_volume_with_nothing_to_remove_is_not_rewritten() -> None:
    async def main() -> None:
        partition = await Partition.create(SimDisk(random.Random(1)))
        for number in range(60):
            await partition.write([(b"%d" % number, b"x" * 50)])
        await partition.compact()
        before = partition.volumes
        assert len(before) > 3
        for _ in range(20):
            await partition.write([(b"0", b"new" * 20)])
        await partition.compact()
        assert partition.volumes[1 : len(before) - 1] == before[1:-1]
        assert partition.volumes[0] != before[0]
        await check(partition)
        await partition.store.close()

    run(main())


@pytest.mark.parametrize("distinct_keys", [1, 1000], ids=["few records stay", "all records stay"])
def test_compaction_does_not_hold_a_whole_segment_in_memory(
    monkeypatch: pytest.MonkeyPatch, distinct_keys: int
) -> None:
    """A batch that is waiting to be written keeps the buffer alive into which it was read."""
    read_buffers_held: list[int] = []
    add = VolumeWriter.add

    def watched_add(writer: VolumeWriter, frame: Buffer, record_count: int, tombstone_count: int) -> None:
        add(writer, frame, record_count, tombstone_count)
        views = [buffer for buffer in writer._unwritten_buffers if isinstance(buffer, memoryview)]
        read_buffers_held.append(len({id(view.obj) for view in views}))

    monkeypatch.setattr(VolumeWriter, "add", watched_add)

    async def main() -> None:
        config = replace(CONFIG, volume_bytes=128 << 20)
        partition = await Partition.create(SimDisk(random.Random(1)), config, segment_bytes=12 << 20)
        for number in range(26):
            await partition.write([(b"small %d" % number, b"x")])
            await partition.write([(b"large %d" % (number % distinct_keys), b"x" * 500_000)])
        await partition.compact()
        await partition.store.close()

    run(main())
    assert 0 < max(read_buffers_held) <= 12  # The segment takes 25 reads.


@pytest.mark.slow
def test_compaction_delays_journal_syncs_only_briefly() -> None:
    """If compaction synced many megabytes at once, the journal's syncs would have to wait for all of them."""

    async def main() -> None:
        partition = await Partition.create(WatchedDisk(), replace(CONFIG, volume_bytes=128 << 20))
        for number in range(11):
            await partition.write([(b"%d" % number, b"x" * 900_000)])
        await partition.compact()
        await check(partition)
        written, synced = partition.disk.written, partition.disk.synced
        assert sum(written) == sum(synced) > 10 * 900_000
        assert max(written) <= PART_BYTES
        assert max(synced) <= SYNC_BYTES
        await partition.store.close()

    run(main())


@pytest.mark.slow
def test_compaction_runs_in_a_child_process_on_a_real_disk(tmp_path: Path) -> None:
    async def main() -> None:
        config = replace(CONFIG, reserve_bytes=0)
        partition = await Partition.create(RealDisk(tmp_path), config)
        for number in range(60):
            await partition.write([(b"%d" % (number % 30), b"x" * 50)])
        await partition.compact()
        await check(partition)
        await partition.store.close()

    asyncio.run(main())


@pytest.mark.slow
def test_the_next_start_removes_what_a_killed_broker_was_writing() -> None:
    async def main() -> None:
        partition = await Partition.create(SimDisk(random.Random(1)))
        for number in range(60):
            await partition.write([(b"%d" % number, b"x" * 50)])
        await partition.compact()
        await store_volume_list(partition.disk, 1, tuple(partition.volumes))
        for number in range(60):
            await partition.write([(b"%d" % number, b"y" * 50)])
        await partition.store.flush()
        partition.config = replace(partition.config, compaction_bytes_per_s=2000)
        compaction = asyncio.get_running_loop().create_task(partition.compact())
        while len(unfinished(partition)) < 2:
            await asyncio.wait((compaction,), timeout=0.1)
            assert not compaction.done()
        partition.disk = partition.disk.kill()
        store = await BrokerStore.open(partition.disk, CONFIG, disk_id=DISK_ID)
        assert unfinished(partition) == []
        assert store.logs[1].volumes.listed == tuple(partition.volumes)
        await check(partition)
        await store.close()

    run(main())
