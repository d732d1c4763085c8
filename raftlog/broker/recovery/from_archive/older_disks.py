"""Detects a start on old copies of disks, by comparing their logs with the archive.

Running brokers recognise one old copy (:mod:`raftlog.broker.replication.old_copies`), but after a stop of the
whole cluster the archive is the only witness. A cut (cluster snapshot) holds only committed entries. Every
majority of a Raft group has each committed entry, so a majority that lacks one cannot merely be lagging. A
newer disk beside such a majority does not help, because the majority may outvote it.

There are two legitimate ways to lose committed entries, and neither counts as proof here:

- A replica may have lost its last writes in a power failure. Such replicas are left out of the comparison.
- ``raftlog recover`` gives up entries. It appends to the metadata log in a much higher term, which makes that
  log more recent than the archive's.
"""

from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias, cast

from raftlog.archive.bucket import Bucket, is_in_cold_tier
from raftlog.archive.cuts import (
    Cut,
    CutIndex,
    Group,
    Piece,
    Tail,
    newest_readable_cut,
    parse_piece,
    read_indexes,
    read_piece,
)
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, can_elect, newest
from raftlog.broker.recovery.from_archive.archive_restore import read_metadata
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.errors import ArchiveRefused, DamagedData
from raftlog.raft.quorum import majority
from raftlog.record.frame import Buffer
from raftlog.state.image import Partition
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID, MetadataState

_LogEnd: TypeAlias = tuple[int, int]
"""The (term, index) of a log's last entry."""


class Comparison(NamedTuple):
    """The result of comparing the disks with the archive."""

    newer_cut: Cut | None = None
    """The archive's newest cut if it proves that some disks are old copies, and otherwise None."""
    behind: tuple[int, ...] = ()
    """The brokers whose disks lack archived data, if the other disks have all of that data."""
    to_leave_out: tuple[int, ...] = ()
    """The brokers without which the rest of ``behind`` could no longer outvote the current disks. This is
    empty if the cluster cannot start without them.
    """
    cold_files: tuple[str, ...] = ()
    """The archived files that were not compared, because they are in a cold tier."""


async def compare_with_archive(bucket: Bucket, cluster_id: str, logs: Collection[MetadataLog]) -> Comparison:
    """Check whether the archive proves that the disks are old copies.

    Args:
        bucket: The cluster's folder in the archive.
        cluster_id: The id of the cluster on the disks.
        logs: The metadata log of each disk.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    newest_log = newest(logs)
    if newest_log is None or not _has_trustworthy_majority(logs):
        return Comparison()

    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is None or cut.cluster_id != cluster_id:
        return Comparison()
    if cut.level > FEATURE_LEVEL_MAX:
        # This release cannot read the cut. A cluster's level never falls, so the disks are from before it.
        return Comparison(cut)

    tails = _TailReader(bucket)
    # The functions that read tails use only a bucket's ``read`` and ``url``.
    archived = await _read_archived_logs(cast(Bucket, tails), cut)
    comparison = Comparison() if archived is None else _compare(cut, archived, newest_log, logs)
    return comparison._replace(cold_files=tuple(sorted(tails.cold_files)))


class _TailReader:
    """Reads archived log files (tails) like a bucket, but treats those in a cold tier as missing.

    Any other failure is raised. If a missing permission counted as a missing file, old disks could start and
    overwrite the archive.
    """

    def __init__(self, bucket: Bucket) -> None:
        self.url = bucket.url
        self.cold_files: set[str] = set()
        self._bucket = bucket

    async def read(self, name: str, start: int = 0, size: int | None = None) -> Buffer:
        try:
            return await self._bucket.read(name, start, size)
        except ArchiveRefused as error:
            if not is_in_cold_tier(error):
                raise
            self.cold_files.add(name)
            raise FileNotFoundError(name) from error


class _ArchivedLogs(NamedTuple):
    """How far the logs in a cut reach, judging by the files that can be read."""

    metadata_end: _LogEnd
    image: MetadataState | None
    """The metadata at that point, or None if a file with earlier entries cannot be read."""
    last_indexes: dict[Group, int]


async def _read_archived_logs(bucket: Bucket, cut: Cut) -> _ArchivedLogs | None:
    """Return the ends of the logs in a cut, or None if no part of its metadata can be read.

    Damaged and missing files are skipped. What remains was committed too, so it is still valid evidence.
    """
    indexes = await read_indexes(bucket, cut.tails)
    pieces = [(tail, piece) for tail, of_tail in indexes.items() for piece in of_tail or ()]
    metadata_end = await _find_metadata_end(bucket, pieces)
    if metadata_end is None:
        return None

    image = None
    with suppress(DamagedData):
        snapshot = await read_metadata(CutIndex.of_indexes(bucket, indexes, lost=set()))
        if (snapshot.term, snapshot.index) == metadata_end:
            image = MetadataState.restore(snapshot.data)

    # The files are in the order in which they were written, so each group's newest piece comes last.
    last_indexes = {piece.group: piece.end if piece.last_crc else 0 for _, piece in pieces}
    return _ArchivedLogs(metadata_end, image, last_indexes)


async def _find_metadata_end(bucket: Bucket, pieces: list[tuple[Tail, Piece]]) -> _LogEnd | None:
    for tail, piece in reversed(pieces):
        if piece.topic_id == METADATA_TOPIC_ID:
            with suppress(DamagedData):
                snapshot, entries = parse_piece(await read_piece(bucket, tail, piece), tail, piece)
                last = entries[-1] if entries else snapshot
                if last is not None:
                    return last.term, last.index
    return None


def _compare(
    cut: Cut, archived: _ArchivedLogs, newest_log: MetadataLog, logs: Collection[MetadataLog]
) -> Comparison:
    image = archived.image
    # Each restore or forced recovery begins a new timeline, which is a range of much higher terms.
    archived_term, _ = archived.metadata_end
    is_same_timeline = newest_log.term // TERMS_PER_TIMELINE == archived_term // TERMS_PER_TIMELINE
    # After a return to the original disks, the newest cut has their cluster's id, but still lists the data of
    # the restored cluster that the user has abandoned. Without the metadata, only the timeline shows that.
    is_same_cluster = is_same_timeline if image is None else image.cluster_id == cut.cluster_id
    if not is_same_cluster:
        return Comparison()

    # ``moved_to`` marks a folder that the cluster has left for another archive. The mark is written only
    # after the move has been committed, so disks that still name this folder are older.
    if cut.moved_to and image is not None and newest_log.archive == image.archive and is_same_timeline:
        return Comparison(cut)
    if _end_of(newest_log) < archived.metadata_end:
        return Comparison(cut)
    if not is_same_timeline:
        return Comparison()

    # The disks that ``raftlog recover`` has given up are on an earlier timeline, and do not start. A disk
    # with newer metadata than the archive's is no old copy.
    timeline_start = newest_log.term // TERMS_PER_TIMELINE * TERMS_PER_TIMELINE, 0
    suspects = [log for log in logs if timeline_start <= _end_of(log) <= archived.metadata_end]
    if any(
        partition.hosts.keys() == behind for partition, behind in _partitions_behind(cut, archived, suspects)
    ):
        return Comparison(cut)

    behind = _find_outvoting_disks(cut, archived, suspects)
    if not behind:
        return Comparison()
    to_leave_out = _choose_disks_to_leave_out(cut, archived, suspects, logs)
    return Comparison(cut, _brokers_of(behind, newest_log), _brokers_of(to_leave_out, newest_log))


def _end_of(log: MetadataLog) -> _LogEnd:
    return log.term, log.index


def _brokers_of(logs: Collection[MetadataLog], newest_log: MetadataLog) -> tuple[int, ...]:
    return tuple(sorted((newest_log.hosts | log.hosts)[log.replica_id] for log in logs))


def _has_trustworthy_majority(logs: Collection[MetadataLog]) -> bool:
    """Return whether a majority of the logs is readable and cannot have lost writes (is not amnesiac).

    With fewer logs, a committed entry could be missing merely because their disks were lagging.
    """
    complete_logs = [log for log in logs if log.conf is not None and not log.is_amnesiac]
    return bool(complete_logs) and can_elect(complete_logs)


def _find_outvoting_disks(cut: Cut, archived: _ArchivedLogs, logs: list[MetadataLog]) -> list[MetadataLog]:
    """Return the disks that lack archived entries of a Raft group, and are a majority of that group."""
    lacking_metadata = [log for log in logs if log.conf is not None and _end_of(log) < archived.metadata_end]
    can_elect_leader = _has_trustworthy_majority(lacking_metadata)
    outvoting = {log.replica_id for log in lacking_metadata} if can_elect_leader else set()

    # Snapshots of running brokers' disks may have all of the metadata, and lack only records.
    replicas_behind: set[int] = set()
    for partition, behind in _partitions_behind(cut, archived, logs):
        # If the replicas have ever changed, the new ones may not vote yet, and may then lack any entry.
        has_only_voters = partition.hosts.keys() == set(partition.initial_members)
        if has_only_voters and len(behind) >= majority(len(partition.initial_members)):
            replicas_behind |= behind
    return [log for log in logs if log.replica_id in outvoting or replicas_behind & log.synced_ends.keys()]


def _choose_disks_to_leave_out(
    cut: Cut, archived: _ArchivedLogs, suspects: list[MetadataLog], logs: Collection[MetadataLog]
) -> list[MetadataLog]:
    """Return a few old disks without which the others cannot outvote a current one. The result is empty if
    the remaining disks could not elect a leader.
    """
    left_out: list[MetadataLog] = []
    while behind := _find_outvoting_disks(cut, archived, [log for log in suspects if log not in left_out]):
        left_out.append(min(behind, key=_end_of))
    return left_out if can_elect([log for log in logs if log not in left_out]) else []


def _partitions_behind(
    cut: Cut, archived: _ArchivedLogs, logs: Collection[MetadataLog]
) -> Iterator[tuple[Partition, set[int]]]:
    """Yield each partition that the cut has, with the ids of its replicas that lack an archived entry.

    A replica that is absent, or may have lost writes, is not listed, because it could have had the entry.
    """
    if archived.image is None:
        return
    last_indexes = {replica_id: last for log in logs for replica_id, last in log.synced_ends.items()}
    left_out = set(cut.left_out)
    for topic in archived.image.topics.values():
        for number, partition in enumerate(topic.partitions):
            group = topic.topic_id, number
            if group not in left_out:
                end = archived.last_indexes.get(group, 0)
                yield partition, {each for each in partition.hosts if last_indexes.get(each, end) < end}
