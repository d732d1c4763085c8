"""Helpers that build stores with several segments, damage them, and repair them step by step."""

from raftlog.raft.types import HardState
from raftlog.record.frame import FrameKind
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.segments.damage import BrokenLog
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, grow, spec

ENTRIES = 150
_SEGMENT_END_AT = 75


async def open_store(disk: SimDisk | RealDisk) -> BrokerStore:
    return await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)


async def filled(
    disk: SimDisk | RealDisk, *, count: int = ENTRIES, large: tuple[int, ...] = ()
) -> BrokerStore:
    """Create a store with one replica, whose log has several segments. The third segment is sealed before it
    is full, and the last is still open.
    """
    store = await open_store(disk)
    log = await store.create(spec())
    for number in range(count):
        if number == _SEGMENT_END_AT:
            end = Writer(log).entry(2, kind=FrameKind.SEGMENT_END)
            await append(store, log, [end], HardState(2, 0, log.committed))
            log.set_committed(end.index)
            continue
        size = 3000 if number in large else 100
        await grow(store, log, 1, size=size, term=1 + number // 60)
    await store.flush()
    return store


async def repaired(store: BrokerStore, *peers: BrokerStore, bytes_max: int = 700, most: int = 20) -> int:
    """Repair replica 1 from the peers, and return the number of patches. Fail if it reaches ``most``."""
    patches = 0
    while (damage := await store.damage.next_damage(1)) is not None:
        assert isinstance(damage, BrokenLog), damage
        patch = await store.damage.start_log_repair(damage)
        while not patch.is_proven:
            for peer in peers:
                found = await peer.damage.read_frames(1, patch.index, patch.prev_crc, bytes_max)
                if found:
                    break
            else:
                raise damage
            await patch.add(found)
            if patch.is_disproven:
                patch.discard_frames()
                raise damage
        await patch.apply()
        await patch.close()
        patches += 1
        assert patches < most
    return patches


def segments(disk: SimDisk) -> dict[str, bytes]:
    return {path: disk.content(path) for path in disk.paths() if path.endswith(".seg")}


def flip(disk: SimDisk, path: str, *positions: int) -> None:
    for position in positions:
        disk.flip(path, position)


def flip_in(disk: SimDisk, paths: list[str], *places: float) -> None:
    """Flip bits in the frames of each file. ``places`` are fractions of the frames' total size."""
    for path in paths:
        size = len(disk.content(path)) - SEGMENT_HEADER_BYTES
        flip(disk, path, *(SEGMENT_HEADER_BYTES + int(size * place) for place in places))


def cut(disk: SimDisk, path: str, place: float) -> None:
    content = disk.content(path)
    disk.put(path, content[: int(len(content) * place)])


def remove(disk: SimDisk, *paths: str) -> None:
    for path in paths:
        del disk._nodes[path]


def forget_indexes(disk: SimDisk) -> None:
    """Remove the index files, so that recovery has to read the frames of every segment."""
    remove(disk, *(path for path in disk.paths() if path.endswith(".idx")))


async def crashed(store: BrokerStore, disk: SimDisk, mode: CrashMode = CrashMode.NONE) -> SimDisk:
    """Simulate a power failure, and return the disk that it leaves."""
    left = disk.crash(mode)
    await store.abort()
    return left
