"""The one compacted topic in which earlier releases kept the results of all runs. A run's results move from
there to its own topic when that is made, in the transaction of its first head."""

from __future__ import annotations

import logging
import zlib
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.aio.producer import Transaction
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.runs.records import Kept, note_result, read
from raftlog.errors import PermissionDenied
from raftlog.record.types import Record, TopicPartition
from raftlog.serde import json

log = logging.getLogger("raftlog.client")

TOPIC: Final = "raftlog.runs"
PARTITIONS: Final = 8


def _partition_of(run: str) -> int:
    return zlib.crc32(run.encode()) % PARTITIONS


async def results_of(cluster: ClusterClient, run: str) -> dict[str, Kept]:
    """The results that a run has there. A user who may not read them has none."""
    found: dict[str, Kept] = {}

    def note(record: Record) -> None:
        try:
            owner, step = json.deserialize(record.key or b"")
        except (ValueError, TypeError, RecursionError):  # no run has written this
            return
        if owner == run and isinstance(step, str):
            note_result(found, step, record)

    topic = await cluster.topic(TOPIC, timeout=CALL_TIMEOUT_S)
    if len(topic.partitions) >= PARTITIONS:  # runs refused one with fewer
        try:
            await read(cluster, TopicPartition(TOPIC, _partition_of(run)), note)
        except PermissionDenied as error:
            log.warning("run %r begins without what an earlier release may have kept: %s", run, error.message)
            return {}
    return found


async def remove(transaction: Transaction, run: str, step: str) -> None:
    """Delete a result there, which would otherwise come back when the run's own topic has gone."""
    await transaction.send(TOPIC, None, json.serialize([run, step]), partition=_partition_of(run))
