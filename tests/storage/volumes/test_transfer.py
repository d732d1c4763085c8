"""A volume file received from a peer gets its final name only when it is complete and verified."""

import random
from hashlib import sha256

import pytest

from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.storage.disk import PART_BYTES
from raftlog.storage.volumes.transfer import IncomingVolume, has_volume, read_volume_chunk
from raftlog.storage.volumes.volume_file import SYNC_BYTES, volume_path
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import run
from tests.storage.volumes.volume_kit import WatchedDisk

CONTENT = random.Random(1).randbytes(10_000)
VOLUME = Volume(0, 100, 40, 2, 7, len(CONTENT), sha256(CONTENT).digest(), 0, 90, 1, 5)


def disk() -> SimDisk:
    return SimDisk(random.Random(1))


async def send(source: SimDisk, target: SimDisk, volume: Volume) -> IncomingVolume:
    incoming = IncomingVolume(target, 2, volume)
    while not incoming.is_complete:
        await incoming.write(await read_volume_chunk(source, 1, volume, incoming.position, 999))
    return incoming


def test_a_volume_is_copied_and_survives_a_power_cut() -> None:
    async def main() -> None:
        source, target = disk(), disk()
        source.put(volume_path(1, VOLUME), CONTENT)
        assert not await has_volume(target, 2, VOLUME)
        await (await send(source, target, VOLUME)).abort()  # Aborting a finished transfer has no effect.
        after = target.crash(CrashMode.NONE)
        assert await has_volume(after, 2, VOLUME)
        assert await after.read_file(volume_path(2, VOLUME)) == CONTENT

    run(main())


def test_wrong_bytes_are_rejected_and_the_transfer_can_restart() -> None:
    async def main() -> None:
        source, target = disk(), disk()
        source.put(volume_path(1, VOLUME), CONTENT[:-1] + b"?")
        incoming = IncomingVolume(target, 2, VOLUME)
        await incoming.write(CONTENT[:100])
        with pytest.raises(DamagedData, match="does not match the volume's size or SHA-256"):
            await incoming.write(CONTENT[100:-1] + b"?")
        assert target.paths() == []
        await incoming.write(CONTENT)
        assert await has_volume(target, 2, VOLUME)

    run(main())


@pytest.mark.slow
def test_a_transfer_delays_journal_syncs_only_briefly() -> None:
    async def main() -> None:
        content = random.Random(1).randbytes(20 << 20)
        volume = Volume(0, 100, 40, 2, 7, len(content), sha256(content).digest(), 0, 90, 1, 5)
        target, chunk = WatchedDisk(), 300_000
        incoming = IncomingVolume(target, 2, volume)
        for start in range(0, len(content), chunk):
            await incoming.write(content[start : start + chunk])
        assert await has_volume(target, 2, volume)
        assert sum(target.synced) == len(content)
        assert max(target.synced) < SYNC_BYTES + chunk
        assert max(target.written) <= PART_BYTES

    run(main())
