"""Lets the simulator's checks see the volumes inside bundles, without simulated requests."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from raftlog.broker.replication.replica import Replica
from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.storage.config import StorageConfig
from raftlog.storage.volumes.bundles import decode_bundle
from raftlog.storage.volumes.volume_file import volume_path
from simulator.environment.disk import SimDisk


def with_small_bundles(storage: StorageConfig) -> StorageConfig:
    """Return settings under which even the few volumes of a simulated partition are bundled."""
    return replace(storage, volumes_per_bundle=2, volume_list_length=1)


def files_of(replica: Replica[Any], entries: Sequence[Volume], log_start: int) -> Iterator[Volume]:
    """Yield each entry of a list of volumes, and after a bundle its volumes that end after ``log_start``.

    Those volumes are left out while the replica has no intact copy of the bundle.
    """
    disk = replica.log.volumes._disk
    assert isinstance(disk, SimDisk)
    for entry in entries:
        yield entry
        if entry.is_bundle:
            path = volume_path(replica.replica_id, entry)
            with suppress(DamagedData, KeyError):
                bundled = decode_bundle(entry, disk.content(path), path)
                yield from (each for each in bundled if each.end_offset > log_start)
