"""Builds the first entries of a new timeline of a Raft group (see ``broker/replication/timelines.py``).

A new timeline starts after a forced recovery or a restore, when acknowledged records may have been lost. A
partition must not reuse their offsets. It therefore skips one range of offsets (a *gap*) for each timeline
since its last entry, which covers whatever was lost in any of them.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.raft.confstack import encode_conf
from raftlog.raft.types import ConfState, Entry
from raftlog.record.batch import stamped
from raftlog.record.frame import FrameKind
from raftlog.record.gap import EMPTY_BATCH, GAP_BATCHES
from raftlog.storage.segments.segment import batch_fields


class LogEnd(NamedTuple):
    """The end of the log to which a new timeline is appended."""

    last_index: int
    crc: int
    time_ms: int
    """The timestamp that the leader gave the last entry, in milliseconds since the epoch."""


def timeline_first_term(last_term: int, number: int = 1) -> int:
    """Return the first term of the ``number``-th timeline after the one that contains ``last_term``."""
    return (last_term // TERMS_PER_TIMELINE + number) * TERMS_PER_TIMELINE


def timeline_first_entries(
    term: int, end: LogEnd, conf: ConfState, commands: Sequence[bytes] = ()
) -> list[Entry]:
    """Return the first entries of a new timeline: its configuration, followed by the given state machine
    commands.
    """
    contents = [(FrameKind.CONF, encode_conf(conf))]
    contents += [(FrameKind.COMMAND, command) for command in commands]

    entries: list[Entry] = []
    index, crc, time_ms = end
    for kind, payload in contents:
        index += 1
        entries.append(
            Entry.create(crc, kind, term=term, index=index, leader_time_ms=time_ms, payload=payload)
        )
        crc = entries[-1].crc
    return entries


def gap_entries(before: Entry, offset: int, gaps: int) -> Iterator[Entry]:
    """Yield the empty batches that make a partition skip ``gaps`` ranges of offsets.

    Args:
        before: The last entry of the log, which must belong to the new timeline.
        offset: The record offset at which the first gap starts.
        gaps: The number of gaps.
    """
    for _ in range(gaps * GAP_BATCHES):
        payload = stamped(EMPTY_BATCH, offset, before.term)
        before = Entry.create(
            before.crc,
            FrameKind.BATCH,
            term=before.term,
            index=before.index + 1,
            leader_time_ms=before.leader_time_ms,
            payload=payload,
        )
        offset, _ = batch_fields(before.frame)
        yield before
