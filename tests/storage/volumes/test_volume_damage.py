"""Any damage in a volume file is detected when it is read, and wrong data is never returned."""

import random

import pytest

from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.storage.verify import Outcome, verify_files
from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.reader import VolumeReader
from raftlog.storage.volumes.volume_file import volume_path
from raftlog.storage.volumes.volume_list import store_volume_list
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import run
from tests.storage.volumes.volume_kit import CONFIG, Kept, Partition


async def compacted(records: int = 60) -> Partition[SimDisk]:
    """Create a compacted partition in which every key is distinct, so that all records are kept."""
    partition = await Partition.create(SimDisk(random.Random(1)))
    for number in range(records):
        await partition.write([(b"%d" % number, b"value %d" % number)])
    await partition.compact()
    return partition


def test_a_flipped_bit_is_found_wherever_it_is() -> None:
    async def main() -> None:
        partition = await compacted()
        volume, disk = partition.volumes[0], partition.disk
        path, expected = volume_path(1, volume), partition.expected()
        for position in range(0, volume.length, 37):
            disk.flip(path, position, 1 << position % 8)
            with pytest.raises(DamagedData):
                await check_volume(disk, path)
            damaged: list[tuple[int, Volume]] = []
            reader = VolumeReader(disk, CONFIG, lambda *found, damaged=damaged: damaged.append(found))
            found: list[Kept] = []
            try:
                found = await partition.read(reader)
            except DamagedData:
                assert damaged[0] == (1, volume)
            else:
                assert position < 36, "only damage in the header may go unnoticed by a read"
            assert found in ([], expected)
            disk.flip(path, position, 1 << position % 8)
        await check_volume(disk, path)
        await partition.store.close()

    run(main())


def test_frames_before_the_damage_are_read() -> None:
    async def main() -> None:
        partition = await compacted()
        volume, disk = partition.volumes[0], partition.disk
        disk.flip(volume_path(1, volume), volume.length // 2)
        damaged: list[tuple[int, Volume]] = []
        reader = VolumeReader(disk, CONFIG, lambda *found: damaged.append(found))
        assert await reader.read(1, volume, 0, 1 << 20)
        assert damaged == [(1, volume)]
        await partition.store.close()

    run(main())


def test_a_swapped_or_missing_volume_counts_as_damage() -> None:
    async def main() -> None:
        partition = await compacted()
        first, second = partition.volumes[:2]
        disk = partition.disk
        disk.put(volume_path(1, first), disk.content(volume_path(1, second)))
        reader = VolumeReader(disk, CONFIG, lambda *_: None)
        with pytest.raises(DamagedData):
            await reader.read(1, first, 0, 1)
        await disk.remove(volume_path(1, first))
        with pytest.raises(DamagedData, match="missing"):
            await reader.read(1, first, 0, 1)
        await partition.store.close()

    run(main())


def test_a_timestamp_lookup_finds_the_first_batch_at_or_after_it() -> None:
    async def main() -> None:
        partition = await Partition.create(SimDisk(random.Random(1)))
        rng = random.Random(2)
        for _ in range(80):
            await partition.write([(b"%d" % rng.randrange(40), b"x")] * rng.randint(1, 4))
        await partition.compact()
        reader = VolumeReader(partition.disk, CONFIG, lambda *_: None)
        records = partition.expected()
        for time in range(980, 1000 + 7 * partition.border, 5):
            places = [await reader.find_time(1, volume, time) for volume in partition.volumes]
            found = next((place for place in places if place is not None), None)
            first = next((each.offset for each in records if each.timestamp >= time), None)
            assert (found is None) == (first is None)
            if found is not None and first is not None:
                assert found <= first
                assert not [each for each in records if each.offset < found and each.timestamp >= time]
        await partition.store.close()

    run(main())


def test_verify_reads_every_byte_of_volumes() -> None:
    async def main() -> None:
        partition = await compacted()
        path, missing = (volume_path(1, volume) for volume in partition.volumes[:2])
        await store_volume_list(partition.disk, 1, tuple(partition.volumes))
        await partition.store.close()
        disk = partition.disk.kill()
        copy = disk.copy()
        report = await verify_files(disk)
        assert report.problems == []
        assert [(row.start_offset, row.end_offset) for row in report.replicas] == [(0, 60)]
        copy.flip(path, 700)
        await copy.remove(missing)
        first, second = (await verify_files(copy)).problems
        assert (first.path, first.outcome) == (path, Outcome.REPAIR)
        assert 0 < first.position <= 700
        assert (second.path, second.outcome) == (missing, Outcome.REPAIR)

    run(main())
