"""Measures the elapsed time, CPU time and memory needed to compact one partition.

    python bench/compaction.py                        ten million keys of 1 KB; needs 25 GB of disk
    python bench/compaction.py --keys 1000000

In the first compaction, all records are new. Then a tenth of the keys get new values, and the partition is
compacted again. To reduce interference from other programs, the compaction process runs at normal priority
here, although brokers run it at the lowest.
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from raftlog.raft.types import Append, ConfState, Entry
from raftlog.record.batch import stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import FrameKind
from raftlog.storage.background_process import Work
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.store import BrokerStore
from raftlog.storage.volumes.compaction import compact, run_compaction
from raftlog.storage.volumes.volume_file import volume_path

RECORDS_PER_BATCH: Final = 100
UNSYNCED_BATCHES: Final = 50
NO_THROTTLE: Final = 1 << 40


class BenchDisk(RealDisk):
    """Starts processes of the usual priority."""

    async def run_in_subprocess(self, work: Work, request: bytes) -> bytes:
        process = await asyncio.create_subprocess_exec(
            sys.executable, __file__, "--compact", str(self.root), stdin=PIPE, stdout=PIPE
        )
        answer, _ = await process.communicate(request)
        assert process.returncode == 0
        return answer


async def write(store: BrokerStore, log: ReplicaLog, keys: Iterable[int], value_bytes: int) -> None:
    """Append a record for each key."""
    numbers = list(keys)
    loop = asyncio.get_running_loop()
    crc, index = log.flushed.crc, log.last_index
    for start in range(0, len(numbers), RECORDS_PER_BATCH * UNSYNCED_BATCHES):
        entries = []
        for at in range(
            start, min(start + RECORDS_PER_BATCH * UNSYNCED_BATCHES, len(numbers)), RECORDS_PER_BATCH
        ):
            some = numbers[at : at + RECORDS_PER_BATCH]
            batch = encode_batch(
                [b"%0*d" % (value_bytes, number) for number in some], [b"key %d" % each for each in some], 1
            )
            offset = log.end_offset + at - start
            entries.append(Entry.create(crc, FrameKind.BATCH, 1, index + 1, 1, stamped(batch, offset, 1)))
            crc, index = entries[-1].crc, index + 1
        done: asyncio.Future[None] = loop.create_future()
        store.append(log, Append(0, None, tuple(entries)), lambda _, done=done: done.set_result(None))
        store.start_write()
        await done
        log.set_committed(index)
    await store.flush()


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument(
        "--throttled", action="store_true", help="as brokers do, instead of as fast as it can"
    )
    parser.add_argument("--folder", help="where to put the data; default: the system's for temporary files")
    parser.add_argument("--compact", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.compact:
        disk = RealDisk(Path(options.compact))
        sys.stdout.buffer.write(await run_compaction(disk, sys.stdin.buffer.read()))
        await disk.close()
        return
    config = StorageConfig()
    if not options.throttled:
        config = replace(config, compaction_bytes_per_s=NO_THROTTLE)
    with tempfile.TemporaryDirectory(dir=options.folder) as folder:
        disk = BenchDisk(Path(folder))
        store = await BrokerStore.open(disk, config, disk_id=b"d" * 16)
        log = await store.create(ReplicaSpec(1, "table", b"t" * 16, 0, ConfState((1,))))
        volumes = []
        for name, keys in (("new", range(options.keys)), ("a tenth again", range(0, options.keys, 10))):
            await write(store, log, keys, options.value_bytes)
            segments = [segment for segment in log.segments if segment.sealed]
            before, began = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
            former, volumes = volumes, await compact(disk, config, log.spec, volumes, segments)
            seconds, after = time.perf_counter() - began, resource.getrusage(resource.RUSAGE_CHILDREN)
            for volume in former:
                if volume not in volumes:
                    await disk.remove(volume_path(1, volume))
            cpu = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
            records, size = sum(each.record_count for each in volumes), sum(each.length for each in volumes)
            print(f"{name}: {records:,} records in {len(volumes)} volumes of {size / 1e9:.2f} GB", end="; ")
            print(f"{seconds:.1f} s, {cpu:.1f} s of a core, {after.ru_maxrss >> 10} MiB", flush=True)
        await store.close()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
