"""Unpacks fixtures, and opens their clusters with the current code."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shutil
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

import raftlog
from raftlog.archive import folder_bucket
from raftlog.archive.bucket import ListedObject
from raftlog.archive.open_bucket import open_cluster_folder
from raftlog.archive.ownership import find_cut
from raftlog.broker.bootstrap.founding import choose_plan
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.storage import real_disk
from raftlog.testing import LocalCluster
from tests.stored.fixture import ARCHIVE, BROKERS, CLUSTER, HERE, LAST_LEVEL_OF_1X, OPENED_AFTER_MS, Manifest

DATA = Path(__file__).parent / "data"


def levels_with(kind: str) -> list[int]:
    """Return the levels that have a fixture of this kind."""
    return sorted(int(path.name.split("-")[1]) for path in DATA.glob(f"level-*-{kind}.tar.xz"))


@contextmanager
def unpacked(level: int, kind: str, folder: Path, *, sets_clock: bool = True) -> Iterator[Manifest]:
    """Unpack a fixture into ``folder``, and make that the working directory.

    Until the block ends, the wall clock runs from ten minutes after the fixture was written, and the machine
    seems not to have rebooted since.
    """
    if not Path(HERE).exists():
        pytest.skip(f"the paths in the fixtures begin with {HERE}, which only Linux has")
    name = f"level-{level}-{kind}"
    with tarfile.open(DATA / f"{name}.tar.xz") as packed:
        packed.extractall(folder)

    with _only_copy(name), chdir(folder), pytest.MonkeyPatch.context() as patch:
        manifest = Manifest.load()
        if sets_clock:
            _set_clock(patch, manifest.started_ms + OPENED_AFTER_MS)
        (folder / "boot_id").write_text(manifest.boot_id)
        patch.setattr(real_disk, "_BOOT_ID_PATH", folder / "boot_id")
        yield manifest


@contextmanager
def _only_copy(name: str) -> Iterator[None]:
    """Wait until no other process uses this fixture.

    Two copies have the same secret and the same stored addresses, so their brokers would form one cluster.
    """
    with Path(tempfile.gettempdir(), f"raftlog-stored-{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _set_clock(patch: pytest.MonkeyPatch, now_ms: int) -> None:
    real_time_ns = time.time_ns
    behind_ns = real_time_ns() - now_ms * 10**6
    patch.setattr(time, "time_ns", lambda: real_time_ns() - behind_ns)
    patch.setattr(time, "time", lambda: (real_time_ns() - behind_ns) / 10**9)

    # Restore points also expire by the times of the archive's files, and new files get the real time. Move
    # the old files to the real time too, and then move all of them back whenever the archive is listed.
    for path in Path("archive").rglob("*"):
        modified_ns = path.stat().st_mtime_ns + behind_ns
        os.utime(path, ns=(modified_ns, modified_ns))

    def listed_object(name: str, size: int, modified_ms: int) -> ListedObject:
        return ListedObject(name, size, modified_ms - behind_ns // 10**6)

    patch.setattr(folder_bucket, "ListedObject", listed_object)


@contextmanager
def open_cluster() -> Iterator[raftlog.Log]:
    """Start the brokers of the unpacked fixture, and upgrade the cluster to the current feature level."""
    with LocalCluster(BROKERS, data_dir=Path("brokers").absolute(), upgrade=_is_of_1x()) as cluster:
        yield cluster.log


@contextmanager
def open_cluster_on_ray() -> Iterator[raftlog.Log]:
    """Do the same on the Ray cluster to which this process is attached. The brokers end with that cluster."""
    with raftlog.start(CLUSTER, brokers=BROKERS, data_dir=f"{HERE}/brokers", upgrade=_is_of_1x()) as log:
        yield log


def _is_of_1x() -> bool:
    """Return whether the unpacked fixture needs consent to its upgrade. All others must open without it."""
    return Manifest.load().level <= LAST_LEVEL_OF_1X


def restore_from_archive(manifest: Manifest, point: str | int | None = None) -> None:
    """Replace the brokers' folders with ones that are restored from the archive.

    These are the steps of ``raftlog archive restore``, which needs Ray. The default point is the newest.
    """
    shutil.rmtree("brokers")
    if isinstance(point, str):
        (point,) = [each.cut for each in raftlog.backups.points(ARCHIVE, name=CLUSTER) if point in each.names]
    asyncio.run(_restore(point))
    manifest.is_restored = True


async def _restore(cut_number: int | None) -> None:
    bucket = open_cluster_folder(ARCHIVE, CLUSTER)
    plan = choose_plan(CLUSTER, dict.fromkeys(range(BROKERS)))
    newest = await find_cut(bucket, plan.cluster_id, has_data=False, take_over=True)
    takeover = Takeover(bucket, plan.cluster_id, newest, cut_number)
    await takeover.prepare()
    cut = await takeover.take(time.time_ns() // 10**6, take_over=True)

    for broker_id in range(BROKERS):
        folder = Path(HERE, "brokers", f"broker-{broker_id}")
        disk = real_disk.RealDisk(folder)
        await restore_broker(disk, plan, broker_id, bucket=bucket, cut=cut, archive=ARCHIVE)
        await disk.close()

        disk = real_disk.RealDisk(folder)
        await finish_restore(disk, plan, broker_id)
        await disk.close()
