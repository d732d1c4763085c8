"""Lets the simulator's checks see the volumes inside bundles, without simulated requests."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from raftlog.broker.replication.replica import Replica
from raftlog.errors import DamagedData
from raftlog.record.volume import Volume
from raftlog.storage.volumes.bundles import decode_bundle
from raftlog.storage.volumes.volume_file import volume_path
from simulator.environment.disk import SimDisk

VOLUMES_PER_BUNDLE: Final = 2
"""Simulated partitions have few volumes, so their bundles are as small as possible."""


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
            with suppress(DamagedData, FileNotFoundError):
                bundled = decode_bundle(entry, disk.content(path), path)
                yield from (each for each in bundled if each.end_offset > log_start)
