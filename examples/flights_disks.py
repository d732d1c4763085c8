"""Checks that the replicas which ``flights.py`` has written are identical on disk.

Do not copy this module. It reads the brokers' files through raftlog's internals, which may change in any
release. To check your own data directories, run ``raftlog verify``.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from raftlog.storage.real_disk import RealDisk
from raftlog.storage.verify import VerifyReport, verify


def verify_brokers(data_dir: Path) -> dict[str, VerifyReport]:
    """Verify every byte in each stopped broker's directory, and compute a digest of each replica.

    A broker that stopped just before the others lacks the empty entry that the next leader appended. In that
    case the digests are recomputed over the entries that all replicas share. ``check_replicas`` still detects
    any missing record.
    """
    folders = sorted(identity.parent for identity in data_dir.rglob("IDENTITY"))

    def verify_all(through: dict[tuple[str, int], int]) -> dict[str, VerifyReport]:
        return {folder.name: asyncio.run(verify(RealDisk(folder), through)) for folder in folders}

    reports = verify_all({})
    lengths: dict[tuple[str, int], set[int]] = {}
    for row in (row for report in reports.values() for row in report.replicas):
        lengths.setdefault((row.topic, row.partition), set()).add(row.last_index)
    if any(len(each) > 1 for each in lengths.values()):
        reports = verify_all({name: min(each) for name, each in lengths.items()})
    return reports


def check_replicas(
    reports: dict[str, VerifyReport], topic: str, partitions: int, replication: int
) -> list[str]:
    """Return a message for each damaged file, and for each partition whose replicas are not byte-identical.

    Args:
        reports: the verification report for each broker, by directory name.
        topic: the topic whose partitions are compared.
        partitions: the topic's number of partitions.
        replication: the expected number of replicas per partition.
    """
    problems = [f"{name}: {problem}" for name, report in reports.items() for problem in report.problems]
    for partition in range(partitions):
        digests = {
            name: (row.end_offset, row.sha256)
            for name, report in reports.items()
            for row in report.replicas
            if (row.topic, row.partition) == (topic, partition)
        }
        if len(digests) != replication or len(set(digests.values())) != 1:
            problems.append(f"the replicas of partition {partition} differ on disk: {digests}")
    return problems
