"""Migrates results from the single compacted topic in which earlier releases stored the results of all runs.

A run's results move to its own topic when that topic is created, in the run's first transaction.
"""

import logging
import zlib
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.aio_producer import Transaction
from raftlog.client.runs.records import StoredResult, apply_result, read
from raftlog.errors import PermissionDenied
from raftlog.record.types import Record, TopicPartition
from raftlog.serde import json

log = logging.getLogger("raftlog.client")

TOPIC: Final = "raftlog.runs"
PARTITIONS: Final = 8


def _partition_of(run: str) -> int:
    return zlib.crc32(run.encode()) % PARTITIONS


async def results_of(cluster: ClusterClient, run: str) -> dict[str, StoredResult]:
    """Return the run's step results from the single topic in which earlier releases stored all runs.

    The dict is empty if the user may not read that topic.
    """
    results: dict[str, StoredResult] = {}

    def collect(record: Record) -> None:
        try:
            owner, step = json.deserialize(record.key or b"")
        except ValueError, TypeError, RecursionError:  # not a record written by a run
            return
        if owner == run and isinstance(step, str):
            apply_result(results, step, record)

    topic = await cluster.topic(TOPIC, timeout=CALL_TIMEOUT_S)
    if len(topic.partitions) >= PARTITIONS:  # earlier releases rejected a topic with fewer partitions
        try:
            await read(cluster, TopicPartition(TOPIC, _partition_of(run)), collect)
        except PermissionDenied as error:
            log.warning(
                "run %r starts without any results stored by an earlier release: %s", run, error.message
            )
            return {}
    return results


async def remove(transaction: Transaction, run: str, step: str) -> None:
    """Delete a result from the legacy shared topic. Otherwise it would reappear once the run's own topic is
    deleted.
    """
    await transaction.send(TOPIC, None, json.serialize([run, step]), partition=_partition_of(run))
