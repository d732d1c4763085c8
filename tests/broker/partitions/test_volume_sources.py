"""A replica that lacks volumes (files of older records) fetches them from any other replica that responds."""

import random
from types import SimpleNamespace
from typing import Any

from raftlog.broker.partitions.volume_files import VolumeFiles
from raftlog.errors import ConnectionLost
from raftlog.net.rpc_repair import VolumeBytesResponse, VolumesRequest, VolumesResponse
from raftlog.storage.volumes.check import check_volume
from raftlog.storage.volumes.volume_file import volume_path
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import run
from tests.storage.volumes.volume_kit import Partition

DOWN, ALIVE = 2, 3


class Peers:
    """A fake router for two peers. One is down, and the other has intact volumes."""

    def __init__(self, intact: Partition[SimDisk]) -> None:
        self._volumes = intact.log.volumes

    async def send_for_payload(self, broker_id: int, request: Any, timeout: float) -> tuple[Any, bytes]:
        if broker_id == DOWN:
            raise ConnectionLost(f"broker {broker_id} does not answer within {timeout} s")
        if isinstance(request, VolumesRequest):
            return VolumesResponse(self._volumes.listed, 0, 0), b""
        data = await self._volumes.read_chunk(request.volume, request.position, request.bytes_max)
        return VolumeBytesResponse(), data


async def compacted() -> Partition[SimDisk]:
    """Create a compacted replica. Every call produces the same volumes."""
    partition = await Partition.create(SimDisk(random.Random(1)))
    for number in range(60):
        await partition.write([(b"%d" % number, b"value")])
    await partition.compact()
    assert await partition.log.volumes.replace(partition.volumes, 0)
    return partition


def test_a_broker_that_is_down_does_not_keep_a_replica_from_asking_the_next_one() -> None:
    async def main() -> None:
        damaged, intact = await compacted(), await compacted()
        volume = damaged.volumes[0]
        path = volume_path(1, volume)
        damaged.disk.flip(path, volume.length // 2)
        damaged.log.volumes.damaged.add(volume)
        replica: Any = SimpleNamespace(
            log=damaged.log,
            machine=damaged.state,
            node=SimpleNamespace(leader=DOWN),
            hosts={1: 1, DOWN: DOWN, ALIVE: ALIVE},
            host=SimpleNamespace(broker_id=1, router=Peers(intact)),
            name="orders/0",
        )
        await VolumeFiles(replica, propose=None, store_copies=None).fetch_listed_volumes()
        assert not damaged.log.volumes.needs_volumes
        await check_volume(damaged.disk, path)
        await damaged.store.close()
        await intact.store.close()

    run(main())
