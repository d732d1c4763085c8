"""Tests that kill ``raftlog recover`` at each of its writes, and then run it again."""

import asyncio
import multiprocessing
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from waiting import PATIENCE_S, until_level

from raftlog.broker.bootstrap.founding import choose_plan
from raftlog.broker.recovery.forced.forced_recovery import examine
from raftlog.broker.recovery.forced.loss_assessment import LossAssessment
from raftlog.errors import DataDirError
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import TopicPartition
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.verify import verify
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.recovery_kit import digest, fill, lose, read, recover

pytestmark = pytest.mark.slow

KILLED = 9
COUNT = 200
STRIDE = 4
"""The number of test cases among which the kill points are divided."""


ATTEMPTS = 3
HANGS_S = 120.0
"""A child that is forked while another thread holds a lock can deadlock. If a child uses no CPU time for this
many seconds, it is killed and the attempt is repeated.
"""


@pytest.fixture(scope="module")
def two_of_five(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data of a five-broker cluster of which only brokers 0 and 1 remain.

    There are five partitions with three replicas each. One has lost all replicas, two have lost a majority,
    and two have lost one replica.
    """
    data = tmp_path_factory.mktemp("five") / "data"
    with LocalCluster(5, data_dir=data) as cluster:
        fill(cluster, "orders", [b"%d" % number for number in range(COUNT)], partitions=5)
        until_level(cluster.log)
    lose(data, 2, 3, 4)
    return data


def examined(data: Path) -> LossAssessment:
    folders = sorted(data.glob("broker-*"))

    async def look() -> LossAssessment:
        disks = {str(each): RealDisk(each) for each in folders}
        try:
            return (await examine(disks))[2]
        finally:
            for disk in disks.values():
                await disk.close()

    return asyncio.run(look())


def run_to_step(step: int, data: Path) -> None:
    """Run the recovery in this child process, and exit abruptly before write number ``step``."""
    left = step

    def counted(name: str) -> None:
        original: Callable[..., Any] = getattr(RealDisk, name)

        def instead(self: RealDisk, *arguments: Any, **named: Any) -> Any:
            nonlocal left
            if left == 0:
                os._exit(KILLED)
            left -= 1
            return original(self, *arguments, **named)

        setattr(RealDisk, name, instead)

    for name in ("replace_file", "begin_commit", "truncate", "remove"):
        counted(name)
    os._exit(recover("--yes", data_dirs=[data]).exit_code)


def processor_ticks(pid: int | None) -> int:
    """Return the CPU time that a process has used, in clock ticks."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return int(fields[11]) + int(fields[12])


def killed_runs(source: Path, scratch: Path, first: int) -> Iterator[tuple[int, Path]]:
    """Yield (step, directory) for every STRIDE-th write, starting at ``first``. Each directory is a copy of
    the source on which a recovery was killed before that write.
    """
    for step in range(first, 1000, STRIDE):
        data = scratch / f"step-{step}"
        for _ in range(ATTEMPTS):
            # Keep the journal files sparse in the copy.
            subprocess.run(["cp", "-a", "--sparse=always", source, data], check=True)
            process = multiprocessing.get_context("fork").Process(target=run_to_step, args=(step, data))
            process.start()
            used = -1
            while process.exitcode is None and processor_ticks(process.pid) > used:
                used = processor_ticks(process.pid)
                process.join(HANGS_S)
            if process.exitcode is not None:
                break
            process.kill()
            process.join()
            shutil.rmtree(data)
        if process.exitcode == 0:
            return
        assert process.exitcode == KILLED
        yield step, data
        shutil.rmtree(data)


@pytest.mark.parametrize("first", range(STRIDE))
def test_recover_killed_at_any_write_and_rerun_gives_the_same_result(
    two_of_five: Path, tmp_path: Path, first: int
) -> None:
    loss = examined(two_of_five)
    fates = [group.data_loss for group in loss.groups if group.topic == "orders"]
    assert sorted(data_loss.name for data_loss in fates) == ["CUT", "CUT", "KEPT", "KEPT", "LOST"]
    held = {
        group.partition: group.copies[0].end_offset + GAP_OFFSETS * (group.data_loss.name == "CUT")
        for group in loss.groups
        if group.topic == "orders" and group.copies
    }
    (lost,) = (group.partition for group in loss.groups if group.topic == "orders" and not group.copies)
    steps, half_way = 0, 0
    for step, data in killed_runs(two_of_five, tmp_path, first):
        steps = step
        identities = {
            int(path.parent.name.removeprefix("broker-")): parse_identity(path.read_bytes())
            for path in data.glob(f"*/{IDENTITY_PATH}")
        }
        is_half_way = any(each.recovering for each in identities.values())
        if is_half_way:
            half_way += 1
            with pytest.raises(DataDirError, match="not finished"):
                choose_plan("local", identities)
            if half_way == 1:
                with_one = recover("--yes", data_dirs=[move(data, 1, tmp_path)])
                assert "can only be finished with the same" in with_one.output
                move_back(data, 1, tmp_path)
        again = recover("--yes", data_dirs=[data])
        assert again.exit_code == 0 or "form a majority of every Raft group" in again.output, (
            step,
            again.output,
        )
        after = examined(data)
        assert (after.needs_recovery, after.groups, after.lost, after.unaffected) == (False, (), (), 5), step
        check_logs(data, held)
        if is_half_way and half_way == 3:
            check_served(data, lost)
    assert 3 < half_way < steps, "more than three kills should have left the recovery half finished"


def move(data: Path, broker: int, aside: Path) -> Path:
    (data / f"broker-{broker}").rename(aside / f"aside-{broker}")
    return data


def move_back(data: Path, broker: int, aside: Path) -> None:
    (aside / f"aside-{broker}").rename(data / f"broker-{broker}")


def check_logs(data: Path, held: dict[int, int]) -> None:
    """Check that all data is intact, and that each log ends at its offset in ``held`` plus whole offset gaps.

    Recovery skips GAP_OFFSETS offsets wherever records may have been lost. A recovery that is repeated after
    a kill may skip them again, so any number of gaps is accepted.
    """
    ends: dict[int, int] = {}
    for folder in data.glob("broker-*"):
        report = asyncio.run(verify(RealDisk(folder)))
        assert not report.problems
        for row in report.replicas:
            if row.topic == "orders":
                ends[row.partition] = max(row.end_offset, ends.get(row.partition, 0))
    for partition, end in held.items():
        assert (ends[partition] >= end, (ends[partition] - end) % GAP_OFFSETS) == (True, 0), partition


def check_served(data: Path, lost: int) -> None:
    """Check that the cluster starts, serves the remaining records, and accepts writes in every partition."""
    with LocalCluster(2, data_dir=data) as cluster:
        before = len(read(cluster, "orders"))
        with cluster.log.producer() as producer:
            for partition in range(5):
                producer.send("orders", b"more", partition=partition).result(PATIENCE_S)
        assert len(read(cluster, "orders")) == before + 5
        with cluster.log.consumer(assign=[TopicPartition("orders", lost)]) as consumer:
            (record,) = consumer.records(until="end")
        assert (record.offset > 0, record.offset % GAP_OFFSETS) == (True, 0), (
            "the lost partition should restart after an offset gap"
        )


def test_completely_lost_partition_is_reported(two_of_five: Path) -> None:
    before = digest(two_of_five)
    said = recover("--dry-run", data_dirs=[two_of_five]).output
    lines = [line for line in said.splitlines() if line.startswith("orders/")]
    assert [sum(fate in line for line in lines) for fate in ("everything is lost", "nothing is lost")] == [
        1,
        2,
    ]
    assert digest(two_of_five) == before
