"""Real brokers with an archive in a folder, which can be restored as a whole without Ray."""

import asyncio
import shlex
import time
from pathlib import Path
from typing import Any

from typer.testing import CliRunner
from waiting import until

import raftlog
import raftlog.client.admin.health  # Commands import this in a thread, where pytest cannot rewrite it.
from raftlog.archive.open_bucket import open_cluster_folder
from raftlog.archive.ownership import find_cut
from raftlog.broker.bootstrap.founding import choose_plan
from raftlog.broker.recovery.from_archive.archive_restore import finish_restore, restore_broker
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.errors import NoRestorePoint
from raftlog.storage.real_disk import RealDisk
from raftlog.testing import LocalCluster


async def fail_to_save(*_: object) -> None:
    """Replaces ``WantedPoints.save``, so that a test need not wait through an outage of the store."""
    raise NoRestorePoint("the store is away")


class LocalSite:
    """A cluster whose archive and data are in ``folder``. The options are those of ``LocalCluster``."""

    def __init__(self, folder: Path, brokers: int = 1, **options: Any) -> None:
        (folder / "archive").mkdir()
        self._url, self._data = (folder / "archive").as_uri(), folder / "data"
        self._brokers, self._options = brokers, options
        self._start()

    def _start(self) -> None:
        config = {"archive": self._url, "internal_partitions": 1}
        self.cluster = LocalCluster(
            self._brokers, data_dir=self._data, config=config, **self._options
        ).start()
        self.log = self.cluster.log
        until("the cluster uses its archive", lambda: self.log.describe_points().archive)

    def close(self) -> None:
        self.cluster.stop()

    def run(self, command: str, typed: str | None = None) -> Any:
        """Run a command line, and return its result."""
        session = Session(lambda name: raftlog.Log(self.cluster.bootstrap), None, None, None)
        return CliRunner().invoke(app, shlex.split(command)[1:], input=typed, obj=session)

    def restore_cluster(self, number: int) -> None:
        """Replace the cluster with one that is restored to this point."""
        self.close()
        self._data = self._data.with_name(f"{self._data.name}-{number}")
        asyncio.run(self._fill_disks(number))
        self._start()

    async def _fill_disks(self, number: int) -> None:
        bucket = open_cluster_folder(self._url, "local")
        plan = choose_plan("local", dict.fromkeys(range(self._brokers)))
        newest = await find_cut(bucket, plan.cluster_id, has_data=False, take_over=True)
        takeover = Takeover(bucket, plan.cluster_id, newest, number)
        cut = await takeover.take(time.time_ns() // 10**6, take_over=True)
        for broker_id in range(self._brokers):
            disk = RealDisk(self._data / f"broker-{broker_id}")
            await restore_broker(disk, plan, broker_id, bucket, cut)
            await disk.close()
            disk = RealDisk(self._data / f"broker-{broker_id}")
            await finish_restore(disk, plan, broker_id)
            await disk.close()
