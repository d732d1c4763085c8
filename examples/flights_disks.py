"""Checks with ``raftlog verify`` that the replicas which ``flights.py`` has written are intact and equal."""

import json
import subprocess
import sysconfig
from pathlib import Path
from typing import Any


def verify_brokers(data_dir: Path) -> dict[str, Any]:
    """Verify every byte in each stopped broker's directory, and return the reports by directory name."""
    command = [str(Path(sysconfig.get_path("scripts"), "raftlog")), "verify", "--json", str(data_dir)]
    # The command exits with 1 if it finds a problem, which is then in its report.
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    return {Path(folder).name: report for folder, report in json.loads(done.stdout).items()}


def check_replicas(reports: dict[str, Any], topic: str, partitions: int, replication: int) -> list[str]:
    """Return a message for each damaged file, and for each partition whose replicas differ.

    All replicas must end at the same record. A broker that stopped just before the others lacks the empty
    entry that the next leader appended, so digests are compared among the replicas with the same last entry.

    Args:
        reports: the verification report for each broker, by directory name.
        topic: the topic whose partitions are compared.
        partitions: the topic's number of partitions.
        replication: the expected number of replicas per partition.
    """
    problems = [
        f"{name}: {problem['what']}" for name, report in reports.items() for problem in report["problems"]
    ]

    for partition in range(partitions):
        replicas = [
            (row["end_offset"], row["last_index"], row["sha256"])
            for report in reports.values()
            for row in report["replicas"]
            if (row["topic"], row["partition"]) == (topic, partition)
        ]
        end_offsets = {end_offset for end_offset, _, _ in replicas}
        last_indexes = {last_index for _, last_index, _ in replicas}
        has_one_digest_per_index = len(set(replicas)) == len(last_indexes)
        if len(replicas) != replication or len(end_offsets) != 1 or not has_one_digest_per_index:
            problems.append(f"the replicas of partition {partition} differ on disk: {replicas}")
    return problems
