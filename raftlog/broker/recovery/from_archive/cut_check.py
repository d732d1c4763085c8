"""Reads and verifies an archive cut (cluster snapshot) before a new cluster takes over the archive.

A damaged or missing object loses only the data that it held. What remains of each affected Raft group is
written to a new archived log file (tail). As a result, all brokers restore from the same, intact cut.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.cuts import (
    CLEAN_STOP,
    RUNNING,
    TAKEOVER,
    Cut,
    CutIndex,
    Group,
    GroupContents,
    GroupToArchive,
    Piece,
    Tail,
    cut_number,
    list_cuts,
    read_cuts,
    read_indexes,
    write_tail,
)
from raftlog.archive.log_salvage import LogSalvager, SpareMetadata, cut_lineage, read_spare
from raftlog.archive.volume_listing import VolumeListing, list_volumes
from raftlog.archive.volumes import VOLUMES, read_bundle, volumes_folder
from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC
from raftlog.broker.recovery.from_archive.partition_salvage import (
    PartitionSalvage,
    Salvaged,
    find_unusable,
    has_holes,
)
from raftlog.config import TopicConfig
from raftlog.errors import DamagedData, IncompatibleVersion
from raftlog.model.volume import Volume
from raftlog.raft.types import ConfState
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.command import ApplyMismatch
from raftlog.state.groups import GroupsState
from raftlog.state.image import Topic
from raftlog.state.metadata import FEATURE_LEVEL_MAX, METADATA_TOPIC_ID, MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_state
from raftlog.state.transactions import TransactionsState
from raftlog.storage.snapshot_file import LogSnapshot

_METADATA: Final = METADATA_TOPIC_ID, 0
_GROUPS_PER_BATCH: Final = 64
"""The maximum number of Raft groups that are read concurrently."""
_BYTES_PER_BATCH: Final = 64 << 20
_OBJECTS_IN_MEMORY_MAX: Final = 20_000
_LOSS_MESSAGES_MAX: Final = 100
_LISTED_NAMES_MAX: Final = 10


def batch_groups_by_size(pieces: CutIndex, groups: Iterable[Group]) -> Iterable[list[Group]]:
    """Yield the Raft groups in batches that are small enough to hold in memory together."""
    batch: list[Group] = []
    size = 0
    for group in groups:
        batch.append(group)
        size += pieces.size(*group)
        if len(batch) >= _GROUPS_PER_BATCH or size >= _BYTES_PER_BATCH:
            yield batch
            batch = []
            size = 0
    yield batch


def check_level(bucket: Bucket, cut: Cut) -> None:
    """Raise IncompatibleVersion if the archive cut (cluster snapshot) was written by a newer release."""
    if cut.level > FEATURE_LEVEL_MAX:
        raise IncompatibleVersion(
            f"cannot read the archive {bucket.url}: a newer release wrote it at feature level "
            f"{cut.level}, but this release supports only up to {FEATURE_LEVEL_MAX}; upgrade raftlog"
        )


async def check_cut(bucket: Bucket, cut: Cut, *, repair: bool) -> Cut:
    """Read and verify all data that a restore from this archive cut (cluster snapshot) needs.

    Args:
        repair: If True, write the salvaged data of damaged Raft groups to the archive. If False, nothing is
            written, so the result cannot be restored from if anything is missing.

    Returns:
        The cut with ``ends`` and ``missing`` filled in, and with only intact archived log files (tails).

    Raises:
        DamagedData: The cluster metadata is lost.
        IncompatibleVersion: The cut was written by a newer release.
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    check_level(bucket, cut)
    return await _CutCheck(bucket, cut, await read_indexes(bucket, cut.tails), repair).run()


def max_abandoned_gaps(cuts: Mapping[int, Cut | None], checked: Cut) -> int:
    """Return an upper bound on the number of offset gaps that any partition may have had.

    An offset gap is a range of offsets that a partition skips after losing records. A restore must skip past
    all of them, so that no offset is reused. The bound is computed as follows:

    - Take the highest count recorded in ``checked``, or in a cut (cluster snapshot) that records a takeover.
    - Add one for each damaged cut.
    - Add one for a possible forced recovery or power failure.
    """
    max_gaps = _gaps_in(checked)
    begun: set[str] = set()  # The clusters in the current run of consecutive takeovers.
    for number, cut in cuts.items():
        if cut is None or cut.kind != TAKEOVER or number - 1 not in cuts:
            begun.clear()
        if cut is None:
            max_gaps += 1
        elif cut.kind == TAKEOVER:
            begun.add(cut.cluster_id)
            max_gaps = max(max_gaps, _gaps_in(cut) + len(begun))
    return max_gaps + 1


def _gaps_in(cut: Cut) -> int:
    return max([cut.gaps, *(end // GAP_OFFSETS for _, _, end in cut.ends or ())])


class _CutCheck:
    """Holds the state of one run of :func:`check_cut`.

    Args:
        indexes: Maps each archived log file (tail) of the cut to its pieces, or to None if it is damaged
            or missing.
    """

    def __init__(
        self, bucket: Bucket, cut: Cut, indexes: Mapping[Tail, list[Piece] | None], repair: bool
    ) -> None:
        """Prepare the check of ``cut``.

        ``indexes`` maps each of the cut's archived log files (tails), oldest first, to the log pieces in it,
        or to None if the file is damaged or missing. Salvaged data is written to the archive only if
        ``repair`` is True.
        """
        self._bucket = bucket
        self._cut = cut
        self._repair = repair
        self._cut_index = CutIndex(bucket)
        self._lost_tails = [tail for tail, pieces in indexes.items() if pieces is None]
        self._tails_after_loss: set[Tail] = set()
        """The archived log files that were written after the last lost file, or all intact files after a
        clean stop.

        If a Raft group's log ends in one of these files, its newest entries cannot have been lost.
        """
        for tail, pieces in indexes.items():
            if pieces is not None:
                self._cut_index.add(tail, pieces)
                self._tails_after_loss.add(tail)
            # A lost file may have continued any log in the earlier files. A clean stop is the exception,
            # because it stores each Raft group in a single file.
            elif not (cut.kind == CLEAN_STOP or cut.follows_stop):
                self._tails_after_loss.clear()
        self._damaged_file_names = {tail.name for tail in self._lost_tails}

        # The next three are read once, under ``_read_lock``, when the first log has to be salvaged: all cuts
        # in the archive by number, the time at which the store received this cut, and the reader of earlier
        # cuts' logs.
        self._cuts: dict[int, Cut | None] = {}
        self._created_ms = 0
        self._salvager: LogSalvager | None = None
        self._read_lock = asyncio.Lock()
        self._volumes: dict[str, list[ListedObject]] | None = None
        """Maps each partition's folder in the archive to the objects in that folder. The value is None if the
        archive has too many objects to hold the list in memory.
        """

        # The results of the check. ``_groups_to_archive`` has the repaired logs that are not uploaded yet.
        # ``_suspect_names`` names the groups that show no sign of a loss, but that a lost file may have
        # continued.
        self._groups_to_archive: list[GroupToArchive] = []
        self._is_repaired = False
        self._partition_end_offsets: list[tuple[bytes, int, int]] = []
        self._missing_data_messages: list[str] = []
        self._suspect_names: list[str] = []

    async def run(self) -> Cut:
        """Verify the metadata and every partition, and return the cut with their end offsets and losses.

        What can be salvaged of a damaged Raft group is collected for a new archived log file (tail), which is
        written in batches to limit the use of memory.
        """
        metadata = await self._check_metadata()
        self._volumes = await _list_small_archive(self._bucket)

        topics = {
            (topic.topic_id, index): topic
            for topic in metadata.topics.values()
            for index in range(len(topic.partitions))
        }
        for batch in batch_groups_by_size(self._cut_index, topics):
            await asyncio.gather(*(self._check_group(topics[group], group) for group in batch))
            if sum(part.size for part in self._groups_to_archive) >= _BYTES_PER_BATCH // 2:
                await self._upload_repaired_groups()
        await self._upload_repaired_groups()

        cut = msgspec.structs.replace(
            self._cut, ends=tuple(sorted(self._partition_end_offsets)), missing=self._loss_messages()
        )
        if not (self._is_repaired or self._lost_tails or self._cut.missing):
            return cut
        return await self._after_loss_or_repair(cut)

    async def _after_loss_or_repair(self, cut: Cut) -> Cut:
        """Return the cut with only its intact tails, and no longer as a clean stop.

        The restore must also skip every offset that the lost data may have used (``gaps``).
        """
        return msgspec.structs.replace(
            cut,
            tails=self._cut_index.tails,
            kind=RUNNING if cut.kind == CLEAN_STOP else cut.kind,
            follows_stop=False,
            gaps=max_abandoned_gaps(self._cuts or await read_cuts(self._bucket), cut),
        )

    def _loss_messages(self) -> tuple[str, ...]:
        messages = [f"{name} is damaged or gone" for name in sorted(self._damaged_file_names)]
        messages += sorted(self._missing_data_messages)
        if self._suspect_names:
            names = sorted(self._suspect_names)[:_LISTED_NAMES_MAX]
            message = f"it may have had more of {', '.join(names)}"
            if len(self._suspect_names) > _LISTED_NAMES_MAX:
                message += f" and {len(self._suspect_names) - _LISTED_NAMES_MAX} others"
            messages.append(message)

        if len(self._cut.missing) > _LOSS_MESSAGES_MAX and not (self._is_repaired or self._lost_tails):
            return self._cut.missing

        messages = list(dict.fromkeys([*self._cut.missing, *messages]))
        if len(messages) > _LOSS_MESSAGES_MAX:
            return (*messages[:_LOSS_MESSAGES_MAX], f"and {len(messages) - _LOSS_MESSAGES_MAX} more")
        return tuple(messages)

    async def _upload_repaired_groups(self) -> None:
        parts = self._groups_to_archive
        self._groups_to_archive = []
        if parts and self._repair:
            self._cut_index.add(*await write_tail(self._bucket, parts))

    def _queue_repaired_log(self, group: Group, contents: GroupContents) -> None:
        self._groups_to_archive.append(GroupToArchive(*group, *contents))
        self._is_repaired = True

    # -- what there is of a group ----------------------------------------------------------------------------

    async def _read_intact_log(self, group: Group) -> GroupContents | None:
        """Return the group's snapshot and entries from the archive, or None if they are damaged or
        incomplete.
        """
        if not self._cut_index.has(*group):
            # The group had no leader yet, or all of its data was in a lost archived log file.
            return GroupContents(None, [])
        try:
            return await self._cut_index.contents(*group)
        except DamagedData as error:
            if not self._lost_tails:
                self._damaged_file_names.add(error.details["path"])
            return None

    def _may_lack_end(self, group: Group) -> bool:
        """Return whether the end of the group's log may have been in a lost archived log file (tail)."""
        if not self._lost_tails:
            return False
        chain = self._cut_index.chain(group)
        if not chain:
            return True
        last_tail, _ = chain[-1]
        return last_tail not in self._tails_after_loss

    async def _salvage(self, group: Group) -> GroupContents:
        async with self._read_lock:
            if self._salvager is None:
                self._cuts = await read_cuts(self._bucket)
                times = {
                    cut_number(listed.name): listed.modified_ms for listed in await list_cuts(self._bucket)
                }
                self._created_ms = times.get(self._cut.number, 0)
                self._salvager = await LogSalvager.read(self._bucket, cut_lineage(self._cut, self._cuts))
        return await self._salvager.contents(group)

    def _is_truncated(self, group: Group, contents: GroupContents) -> bool:
        """Return whether the archive's index shows that the group had more entries than ``contents`` has."""
        chain = self._cut_index.chain(group)
        if not chain:
            return False
        _, last_piece = chain[-1]
        return _last_index(contents) < last_piece.end

    # -- each kind of group ----------------------------------------------------------------------------------

    async def _check_metadata(self) -> MetadataState:
        """Return the cluster metadata of the cut, salvaging it if its archived log is damaged.

        The salvaged entries are combined with the *spare*, a backup snapshot of the metadata that the archive
        stores separately. DamagedData is raised if there is neither a snapshot nor the beginning of the log.
        """
        # The result is None if the log is damaged. Even an intact log may lack its end, which may have been
        # in a lost file.
        listed_log = await self._read_intact_log(_METADATA)
        if listed_log is not None and _last_index(listed_log) and not self._may_lack_end(_METADATA):
            return restored_state(MetadataState, *listed_log)

        salvaged = await self._salvage(_METADATA)
        spare = await self._read_usable_spare()
        if spare is not None:
            salvaged = _rebase_on_snapshot(salvaged, spare.snapshot)
        elif salvaged.snapshot is None and (not salvaged.entries or salvaged.entries[0].index != 1):
            raise self._lost_metadata_error()

        what = "changes of topics, users and permissions"
        # A running cluster rewrites the spare after each cut that changes the metadata, so the spare makes up
        # for a lost end of the log. The spare is not rewritten at a clean stop. Without a current spare, or
        # if entries are known to be missing, check for a loss and report it.
        has_current_spare = spare is not None and self._cut.kind == RUNNING
        if not has_current_spare or has_holes(salvaged) or self._is_truncated(_METADATA, salvaged):
            self._report_loss(_METADATA, salvaged, "the metadata", what)

        # Replace the archived log if it is unusable, or if salvaging has found later entries.
        if listed_log is None or _last_index(salvaged) > _last_index(listed_log):
            salvaged = _close_log_holes(MetadataState, salvaged)
            self._queue_repaired_log(_METADATA, salvaged)
        return restored_state(MetadataState, *salvaged)

    def _lost_metadata_error(self) -> DamagedData:
        return DamagedData(
            f"cannot restore from point {self._cut.number}: the archive "
            f"{self._bucket.url} has lost the names and settings of all topics, because of missing or "
            f"damaged files ({', '.join(sorted(self._damaged_file_names))})",
            path=self._bucket.url,
            position=0,
            hint="the archive was not taken over: start the cluster from its disks, or from a copy "
            "of the archive",
        )

    async def _read_usable_spare(self) -> SpareMetadata | None:
        """Return the archive's backup copy of the metadata, if it belongs to this cut's history."""
        spare = await read_spare(self._bucket)
        first = cut_lineage(self._cut, self._cuts)[-1]
        if spare is None or spare.cut > self._cut.number:
            return None
        is_same_lineage = first.kind != TAKEOVER or spare.cut >= first.number
        return spare if is_same_lineage else None

    async def _check_group(self, topic: Topic, group: Group) -> None:
        whole = await self._read_intact_log(group)
        _, index = group
        name = f"{topic.name}[{index}]"
        is_sure = whole is not None and not self._may_lack_end(group)
        salvaged = whole if whole is not None and is_sure else await self._salvage(group)
        if not topic.internal:
            await self._check_partition(topic, group, name, salvaged, whole)
        elif not is_sure:
            is_groups = topic.name == GROUPS_TOPIC
            self._report_loss(group, salvaged, name, "positions of groups" if is_groups else "transactions")
            if whole is None or _last_index(salvaged) > _last_index(whole):
                kind = GroupsState if is_groups else TransactionsState
                self._queue_repaired_log(group, _close_log_holes(kind, salvaged))

    def _report_loss(self, group: Group, salvaged: GroupContents, name: str, what: str) -> None:
        if has_holes(salvaged) or self._is_truncated(group, salvaged):
            self._missing_data_messages.append(f"{name} may lack {what}")
        elif self._may_lack_end(group):
            self._suspect_names.append(name)

    async def _check_partition(
        self, topic: Topic, group: Group, name: str, salvaged: GroupContents, listed_log: GroupContents | None
    ) -> None:
        """Check one partition's files in the archive, record its end offset and its losses, and replace its
        archived log if that needs a repair.

        ``listed_log`` is the log as the cut lists it, or None if that is damaged. ``salvaged`` is the same
        object if the log is known to be complete, and otherwise what could be salvaged of it.
        """
        is_log_complete = salvaged is listed_log
        is_compacted = TopicConfig.model_validate(topic.config).is_compacted
        salvage = PartitionSalvage(self._bucket, group, salvaged, is_compacted=is_compacted)
        last_stable_offset = salvage.state.last_stable_offset

        # Volume files hold the older records. Those that a restore copies to the brokers' disks are read and
        # verified now, and salvaging replaces the unusable ones. The others stay in the archive, so they are
        # only looked up in a listing, and the missing ones are reported as lost.
        unusable_volumes = await find_unusable(self._bucket, group, salvage.state.volumes)
        listing = await self._list_partition_files(
            group, salvage.state, {volume for volume in unusable_volumes if volume.is_bundle}
        )
        missing_volumes = await self._find_missing_volumes(listing, unusable_volumes)
        folder_objects = list(listing.objects())
        # If the log may be incomplete, volume files (files of older records) that it does not list may still
        # have the missing records.
        result = await salvage.run(
            unusable_volumes, folder_objects, [] if is_log_complete else self._volumes_at_cut(folder_objects)
        )

        # A bundle is an index of many volume files. It is suspect if the archive has the wrong number or
        # total size of files in its range.
        for bundle in listing.suspect_bundles():
            self._missing_data_messages.append(
                f"{name} may lack records between offsets {bundle.base_offset} and {bundle.end_offset - 1}"
            )

        was_rebuilt = result.contents is not salvaged
        self._partition_end_offsets.append((*group, result.end if was_rebuilt else last_stable_offset))
        self._report_lost_records(group, name, result, missing_volumes)

        # Replace the archived log if it is damaged, had to be rebuilt, or was extended by salvaging.
        # ``result.new_volume_files`` has the volume files that were built for it.
        if listed_log is None or was_rebuilt or _last_index(salvaged) > _last_index(listed_log):
            if self._repair:
                for path, content in result.new_volume_files.items():
                    await self._bucket.put(path, *content)
            self._queue_repaired_log(group, result.contents)

    def _report_lost_records(
        self, group: Group, name: str, result: Salvaged, missing_volumes: Iterable[Volume]
    ) -> None:
        """Add a message for each range of offsets that the partition lacks, or may lack."""
        missing_ranges = [(volume.base_offset, volume.end_offset) for volume in missing_volumes]
        for start, end in [*result.lost_ranges, *missing_ranges]:
            self._missing_data_messages.append(f"{name} lacks the records at offsets {start} to {end - 1}")

        if result.may_lack_end or group in self._cut.left_out or self._is_truncated(group, result.contents):
            self._missing_data_messages.append(f"{name} may lack records from offset {result.end} on")
        # The log shows no sign of a loss, but a lost file may have continued it. Such partitions are named
        # together in one message.
        elif self._may_lack_end(group):
            self._suspect_names.append(f"{name} from offset {result.end} on")

    async def _list_partition_files(
        self, group: Group, state: PartitionState, opened: set[Volume]
    ) -> VolumeListing:
        """List the partition's files in the archive.

        To save memory, the files that belong to a bundle (a group of volume files) are only counted. The
        bundles in ``opened`` are the exception: their files are listed by name.
        """
        if self._volumes is None:
            return await list_volumes(
                self._bucket, group, state.volumes, state.log_start, opened, with_markers=False
            )
        listing = VolumeListing(group, state.volumes, state.log_start, set(state.volumes))
        for listed in self._volumes.get(volumes_folder(*group), ()):
            listing.add(listed)
        return listing

    async def _find_missing_volumes(
        self, listing: VolumeListing, damaged: Collection[Volume]
    ) -> list[Volume]:
        """Return the volume files that the partition needs but that are missing from the archive's
        listing.
        """
        expected = [volume for volume in listing.volumes if not volume.is_on_disk]
        gone = [volume for volume in expected if not listing.has(volume)]
        for bundle in listing.opened_bundles:
            if bundle not in damaged:
                bundled = await read_bundle(self._bucket, *listing.group, bundle)
                gone += [
                    volume
                    for volume in bundled
                    if volume.end_offset > listing.log_start and not listing.has(volume)
                ]
        return gone

    def _volumes_at_cut(self, listed: list[ListedObject]) -> list[ListedObject]:
        """Return the listed volume files that already existed when the cut (cluster snapshot) was created."""
        if self._cut.number >= max(self._cuts, default=0):
            return listed
        return [each for each in listed if each.modified_ms <= self._created_ms]


async def _list_small_archive(bucket: Bucket) -> dict[str, list[ListedObject]] | None:
    """List the objects of all partitions, grouped by folder. Return None if they are too many to hold in
    memory.

    If the partitions are small, one listing of the whole archive takes far fewer requests than a separate
    listing for each partition.
    """
    folders: dict[str, list[ListedObject]] = defaultdict(list)
    count = 0
    async for page in bucket.list(VOLUMES):
        count += len(page)
        if count > _OBJECTS_IN_MEMORY_MAX:
            return None
        for listed in page:
            folder, _, _ = listed.name.rpartition("/")
            folders[folder].append(listed)
    return folders


def _rebase_on_snapshot(contents: GroupContents, snapshot: LogSnapshot) -> GroupContents:
    """Let ``contents`` start from ``snapshot``, unless its own snapshot is at least as new."""
    if contents.snapshot is not None and contents.snapshot.index >= snapshot.index:
        return contents
    later_entries = [entry for entry in contents.entries if entry.index > snapshot.index]
    return GroupContents(snapshot, later_entries)


def _last_index(contents: GroupContents) -> int:
    """Return the index of the last log entry in ``contents``, or 0 if it is empty."""
    last = contents.entries[-1] if contents.entries else contents.snapshot
    return 0 if last is None else last.index


def _close_log_holes(
    kind: type[MetadataState | GroupsState | TransactionsState], salvaged: GroupContents
) -> GroupContents:
    """Return a salvaged Raft log in a form that a replica can load, that is, with consecutive entries.

    If entries are missing, the surviving ones are applied to a state machine of type ``kind``, and the result
    is a snapshot of its state. Entries that can no longer be applied are skipped.
    """
    if not has_holes(salvaged):
        return salvaged
    state = kind() if salvaged.snapshot is None else kind.restore(salvaged.snapshot.data)
    for entry in salvaged.entries:
        state.applied_index = entry.index - 1
        with suppress(ApplyMismatch):
            state.apply(entry)
        state.applied_index = entry.index
    last = salvaged.entries[-1]
    snapshot = LogSnapshot(
        last.index, last.term, last.crc, ConfState(), state.snapshot(), leader_time_ms=last.leader_time_ms
    )
    return GroupContents(snapshot, [])
