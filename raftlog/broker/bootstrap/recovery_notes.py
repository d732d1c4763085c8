"""Records on the surviving disks what ``raftlog recover`` has given up.

A disk that was taken for lost may return. With these notes, the health check can tell which of its records
the cluster lacks. Brokers never read the file, so earlier releases can still open the directory.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.broker.bootstrap.loss_assessment import DataLoss, LossAssessment
from raftlog.storage.disk import Disk

NOTES_PATH: Final = "recoveries.json"


class RecoveryNote(msgspec.Struct, frozen=True):
    """Describes one forced recovery."""

    lost: tuple[int, ...]
    """The brokers that the recovery has removed."""
    topics: list[tuple[bytes, int]]
    """The id and the number of partitions of each topic that the survivors knew."""
    ends: list[tuple[bytes, int, int]]
    """The topic id, the number and the surviving end offset of each partition that may have lost records."""

    def kept_offsets(self) -> dict[tuple[bytes, int], int | None]:
        """Return each partition's end offset after the forced recovery, with None for partitions that lost
        nothing.
        """
        complete = {(topic, index): None for topic, count in self.topics for index in range(count)}
        return complete | {(topic, index): end for topic, index, end in self.ends}


def parse_notes(data: bytes) -> list[RecoveryNote]:
    """Parse the file that records forced recoveries. A damaged file gives an empty list, so that it cannot
    block a recovery.
    """
    try:
        return msgspec.json.decode(data, type=list[RecoveryNote])
    except (msgspec.DecodeError, UnicodeDecodeError):
        return []


async def add_note(disk: Disk, loss: LossAssessment) -> None:
    """Record a recovery before it changes any log."""
    notes = parse_notes(await disk.read_file(NOTES_PATH)) if await disk.exists(NOTES_PATH) else []
    # If an interrupted recovery is repeated, keep the note of its first run. The second run would understate
    # the loss, because some logs have already been rewritten.
    if not loss.lost or any(each.lost == loss.lost for each in notes):
        return
    topics = [(each.topic_id, len(each.partitions)) for each in loss.image.topics.values()]
    ends = [
        (each.topic_id, each.partition, each.copies[0].end_offset if each.copies else 0)
        for each in loss.groups
        if each.data_loss is not DataLoss.KEPT
    ]
    await disk.replace_file(NOTES_PATH, msgspec.json.encode([*notes, RecoveryNote(loss.lost, topics, ends)]))
