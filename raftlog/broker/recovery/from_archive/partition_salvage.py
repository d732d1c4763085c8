"""Reassembles a partition after the archive has lost part of its data.

::

    volumes listed in its state │ other volumes in the archive │ batches in tails │ nothing  │ batches
                                                                 a new volume       a lost one

A Raft log cannot have holes, but a partition's volumes (immutable files of older records) can. A volume
marked as *lost* is a placeholder for records that no longer exist, and readers are notified of the loss. All
remaining records are therefore moved from the archived log files (tails) into volumes, and the partition
continues from a snapshot after them, as it does after a clean stop.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

import msgspec

from raftlog.archive.bucket import Bucket, ListedObject
from raftlog.archive.cuts import Group, GroupContents
from raftlog.archive.volumes import is_volume_intact, parse_volume_name, volume_name
from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.raft.types import ConfState, Entry
from raftlog.record.batch import TRANSACTIONAL, BatchHeader
from raftlog.record.control import decode_marker
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, encode_frame
from raftlog.record.gap import BATCH_OFFSETS_MAX
from raftlog.record.subset import batch_without_records
from raftlog.state.partition import PartitionState
from raftlog.storage.config import StorageConfig
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.volumes.layout import VolumeLayout
from raftlog.storage.volumes.volume_file import TRAILER_BYTES, decode_trailer, encode_header

_GRANULE_BYTES: Final = StorageConfig().volume_index_interval_bytes
_CONCURRENT_BUNDLES: Final = 16


class Salvaged(NamedTuple):
    """The result of salvaging a partition."""

    contents: GroupContents
    end: int
    """The record offset after the partition's last record."""
    lost_ranges: list[tuple[int, int]]
    """The offset ranges [start, end) of the records that are missing below ``end``."""
    new_volume_files: dict[str, list[Buffer]]
    """The contents of the new volume files that must be written to the archive, by name."""
    may_lack_end: bool = False
    """True if the partition's newest records may have been lost. Log entries are missing after the last
    salvaged record, and there is no later batch to show whether they contained records.
    """


class _Batch(NamedTuple):
    entry: Entry
    header: BatchHeader
    is_aborted: bool = False


class _EntryId(NamedTuple):
    """Identifies a log entry. The defaults stand for the position before the first entry."""

    log_index: int = 0
    term: int = 0
    crc: int = 0


def has_holes(contents: GroupContents) -> bool:
    """Return whether any entry fails to follow its predecessor, by index or by checksum chain."""
    before: Entry | LogSnapshot | None = contents.snapshot
    for entry in contents.entries:
        expected = (1, entry.prev_crc) if before is None else (before.index + 1, before.crc)
        if (entry.index, entry.prev_crc) != expected:
            return True
        before = entry
    return False


class PartitionSalvage:
    """Salvages one partition from what is left of it in the archive.

    Args:
        group: The partition's topic id and number.
        contents: The snapshot and entries that are left of its log.
        is_compacted: True if the topic is compacted.
    """

    def __init__(
        self,
        bucket: Bucket,
        group: Group,
        contents: GroupContents,
        *,
        is_compacted: bool,
    ) -> None:
        self._bucket = bucket
        self._group = group
        self._contents = contents
        self._new_volumes: dict[str, list[Buffer]] = {}
        self.state, self._batches = _replay(contents)
        """The partition's state and record batches, rebuilt by replaying the log entries that survived."""
        volumes = self.state.volumes
        self._is_archived = volumes[-1].is_archived if volumes else not is_compacted
        last = contents.entries[-1] if contents.entries else contents.snapshot
        self._last_entry = _EntryId() if last is None else _EntryId(last.index, last.term, last.crc)
        self._time_ms = 0 if last is None else last.leader_time_ms
        known = [*reversed(contents.entries), contents.snapshot]
        self._terms = {each.term: each.index for each in known if each is not None}
        """Maps each term to the lowest index that is known to have that term."""

    async def run(
        self, damaged: Collection[Volume], listed: Sequence[ListedObject], candidates: Sequence[ListedObject]
    ) -> Salvaged:
        """Salvage the partition, and return its new contents together with what was lost.

        Args:
            damaged: The volume files that the partition's state lists but that cannot be used.
            listed: Objects in the partition's folder, including all those in the range of a damaged bundle.
            candidates: The objects that may hold newer records than the partition's state lists.

        Raises:
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        state = self.state
        contents = self._contents
        volumes = await self._replace_damaged(damaged, listed)

        # If the partition's volumes stay in the archive (``_is_archived``), newer files can only follow the
        # listed ones. Otherwise they are the output of compaction, which replaces older volumes, so the
        # search starts at offset 0.
        newer = await self._find_volumes(candidates, _end_offset(volumes) if self._is_archived else 0)
        end = max([state.next_offset, *(volume.end_offset for volume in newer)])
        # No file is damaged, the log lacks no entries, and the archive has no newer records. The contents can
        # then stay as they are.
        if not damaged and not has_holes(contents) and end == state.next_offset:
            return Salvaged(contents, end, [], {})

        self._rebuild_volume_list(volumes, newer, end)

        lost = [(volume.base_offset, volume.end_offset) for volume in volumes if self._is_newly_lost(volume)]
        names = {volume_name(*self._group, volume) for volume in volumes}
        made = {name: content for name, content in self._new_volumes.items() if name in names}
        return Salvaged(
            contents=GroupContents(self._snapshot(volumes, end), []),
            end=end,
            lost_ranges=lost,
            new_volume_files=made,
            may_lack_end=self._lacks_end(newer),
        )

    def _rebuild_volume_list(self, volumes: list[Volume], newer: Sequence[Volume], end: int) -> None:
        """Change ``volumes`` so that they cover all offsets up to ``end``, and store them in the state.

        The volumes that ``newer`` files replace are dropped. The remaining offsets are filled from those
        files, from the surviving batches, and with placeholders for lost records.
        """
        state = self.state
        del volumes[_first_replaceable_index(volumes, newer, state.log_start) :]
        if not volumes and self._contents.snapshot is None and newer and not self._has_beginning:
            # Retention has removed the earlier volumes.
            state.log_start = max(state.log_start, newer[0].base_offset)

        covered_end = _end_offset(volumes)
        self._extend_volumes(
            volumes, deque(volume for volume in newer if volume.base_offset >= covered_end), end
        )
        state.volumes = tuple(volume for volume in volumes if volume.end_offset > state.log_start)

    async def _replace_damaged(
        self, damaged: Collection[Volume], listed: Sequence[ListedObject]
    ) -> list[Volume]:
        """Return the partition's volumes, with whatever can stand in for the damaged ones."""
        volumes: list[Volume] = []
        for volume in self.state.volumes:
            if volume not in damaged:
                volumes.append(volume)
            elif volume.is_bundle:
                await self._extend_without_bundle(volumes, volume, listed)
            else:
                volumes.append(self._placeholder_for(volume))
        return volumes

    def _lacks_end(self, found: Sequence[Volume]) -> bool:
        """Return whether any log entry is missing after the last one that is known to hold records."""
        snapshot, entries = self._contents
        known = [entry.index for entry in entries if entry.kind == BATCH]
        known += [volume.last_index for volume in found]
        index = max([0 if snapshot is None else snapshot.index, *known])
        present_count = sum(entry.index > index for entry in entries)
        return present_count < self._last_entry.log_index - index

    @property
    def _has_beginning(self) -> bool:
        return any(entry.index == 1 for entry in self._contents.entries[:1])

    def _is_newly_lost(self, volume: Volume) -> bool:
        return volume.is_lost and volume_name(*self._group, volume) in self._new_volumes

    def _snapshot(self, volumes: Sequence[Volume], end: int) -> LogSnapshot:
        state = self.state
        index, term, crc = max([self._last_entry, *map(_last_entry_of, volumes)])
        # Forget the open transactions. Their records are gone, because no volume file has them.
        state.open.clear()
        state.skip(index, end)
        return LogSnapshot(index, term, crc, ConfState(), state.snapshot(), state.next_offset, self._time_ms)

    # -- volumes ---------------------------------------------------------------------------------------------

    async def _extend_without_bundle(
        self, volumes: list[Volume], bundle: Volume, listed: Sequence[ListedObject]
    ) -> None:
        """Append to ``volumes`` the volume files that a damaged bundle used to list.

        A bundle is an index file that describes many volume files. Each volume file also contains its own
        description, so the list can be rebuilt from the files.
        """
        found = await self._find_volumes(listed, bundle.base_offset, bundle)
        # Retention needs the time of each volume file's last batch, but those times were stored only in the
        # bundle (an index of many volume files), which is damaged. Give every file the time of the newest
        # batch in the whole bundle, so that no file expires too early.
        kept = deque(
            msgspec.structs.replace(volume, is_archived=True, last_batch_ms=bundle.last_batch_ms)
            for volume in found
        )
        self._extend_volumes(volumes, kept, bundle.end_offset)

    async def _find_volumes(
        self, listed: Sequence[ListedObject], start: int, bundle: Volume | None = None
    ) -> list[Volume]:
        """Return the usable volume files among ``listed``, from offset ``start`` on.

        If ``bundle`` is given, only the files within its range of offsets are returned. If several files
        start at the same offset, the most recently written file is preferred.
        """
        named = []
        for file in listed:
            if (parsed := parse_volume_name(file.name)) is not None:
                base_offset, digest = parsed
                if bundle is None or base_offset < bundle.end_offset:
                    named.append((base_offset, digest, file))

        def by_offset_then_newest(item: tuple[int, bytes, ListedObject]) -> tuple[int, int, str]:
            base_offset, _, file = item
            return base_offset, -file.modified_ms, file.name

        volumes: list[Volume] = []
        for base_offset, digest, file in sorted(named, key=by_offset_then_newest):
            if base_offset < start:
                continue
            # Each volume file ends with a trailer that describes it. A file that is damaged or gone is
            # skipped.
            trailer_position = max(file.size - TRAILER_BYTES, 0)
            with suppress(DamagedData, FileNotFoundError):
                trailer, crc = decode_trailer(
                    await self._bucket.read(file.name, trailer_position), file.name, trailer_position
                )
                volume = self._with_archived_flag(trailer.volume(file.size, digest, crc))
                # A search for newer records skips files that have no records. A search for the files of a
                # bundle skips those that end after it.
                is_wanted = volume.record_count if bundle is None else volume.end_offset <= bundle.end_offset
                if (
                    is_wanted
                    and not self._is_abandoned(volume)
                    and await _is_usable(self._bucket, self._group, volume)
                ):
                    volumes.append(volume)
                    start = volume.end_offset
        return volumes

    def _is_abandoned(self, volume: Volume) -> bool:
        """Return whether the volume file holds records that an earlier restore discarded.

        A restore discards everything that the previous cluster wrote after the restored snapshot, and
        continues at a higher Raft term. A file is therefore affected if the log has such a term at or before
        the file's last index.
        """
        return any(term > volume.last_term and at <= volume.last_index for term, at in self._terms.items())

    def _with_archived_flag(self, volume: Volume) -> Volume:
        return msgspec.structs.replace(volume, is_archived=self._is_archived)

    def _extend_volumes(self, volumes: list[Volume], existing_files: deque[Volume], end: int) -> None:
        """Extend ``volumes`` up to offset ``end``, using volume files found in the archive, new ones built
        from log batches, and placeholders for lost records.
        """
        batches = deque(self._batches)
        # An existing file that covers the next offset is preferred. Otherwise, the gap up to the next such
        # file has to be filled.
        covered_end = volumes[-1].end_offset if volumes else self.state.log_start
        while covered_end < end:
            while batches and batches[0].header.next_offset <= covered_end:
                batches.popleft()
            while existing_files and existing_files[0].end_offset <= covered_end:
                existing_files.popleft()

            gap_end = existing_files[0].base_offset if existing_files else end
            if gap_end <= covered_end:
                volumes.append(existing_files.popleft())
            elif run := list(_consecutive_batches(batches, covered_end, gap_end, is_first=not volumes)):
                volumes.append(self._volume_from_batches(run))
            else:
                # Nothing has the next records. They are lost up to the next batch or volume file.
                starts = (
                    batch.header.base_offset for batch in batches if batch.header.base_offset > covered_end
                )
                gap_end = min(gap_end, next(starts, gap_end))
                last = _last_entry_of(volumes[-1]) if volumes else _EntryId()
                volumes.append(self._lost_volume(covered_end, gap_end, last))
            covered_end = volumes[-1].end_offset

    def _volume_from_batches(self, run: Sequence[_Batch]) -> Volume:
        frames: list[tuple[Buffer, int]] = []
        for entry, header, is_aborted in run:
            if is_aborted or header.is_control:
                frames += _empty_frames(header.base_offset, header.next_offset, entry.index, entry.term)
            else:
                frames.append((entry.frame, header.record_count))
        last = run[-1].entry
        made = self._build_volume(
            run[0].header.base_offset, frames, _EntryId(last.index, last.term, last.crc)
        )
        return msgspec.structs.replace(made, last_batch_ms=last.leader_time_ms)

    def _placeholder_for(self, volume: Volume) -> Volume:
        return self._lost_volume(volume.base_offset, volume.end_offset, _last_entry_of(volume))

    def _lost_volume(self, start: int, end: int, last: _EntryId) -> Volume:
        made = self._build_volume(start, _empty_frames(start, end, last.log_index, last.term), last)
        return msgspec.structs.replace(made, last_batch_ms=self._time_ms, is_lost=True)

    def _build_volume(self, start: int, frames: Iterable[tuple[Buffer, int]], last: _EntryId) -> Volume:
        """Build a volume file from (frame, record count) pairs, and remember its content for upload."""
        layout = VolumeLayout(start, _GRANULE_BYTES)
        content: list[Buffer] = [encode_header(*self._group)]
        for frame, count in frames:
            layout.add(frame, count, 0)
            content.append(frame)
        end, volume = layout.finish(*last)
        content.append(end)

        digest = sha256()
        for buffer in content:
            digest.update(buffer)
        volume = self._with_archived_flag(msgspec.structs.replace(volume, sha256=digest.digest()))
        self._new_volumes[volume_name(*self._group, volume)] = content
        return volume


async def find_unusable(bucket: Bucket, group: Group, volumes: Sequence[Volume]) -> set[Volume]:
    """Return the files among ``volumes`` that are damaged or missing in the archive.

    This function checks only the files that replicas copy to their disks. Files that stay in the archive are
    verified later, when they are read.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    unusable = {
        volume for volume in volumes if not volume.is_archived and not await _is_usable(bucket, group, volume)
    }

    bundles = [volume for volume in volumes if volume.is_bundle]
    for start in range(0, len(bundles), _CONCURRENT_BUNDLES):
        batch = bundles[start : start + _CONCURRENT_BUNDLES]
        results = await asyncio.gather(*(_is_usable(bucket, group, volume) for volume in batch))
        unusable.update(volume for volume, is_usable in zip(batch, results, strict=True) if not is_usable)
    return unusable


async def _is_usable(bucket: Bucket, group: Group, volume: Volume) -> bool:
    return not volume.is_on_disk or await is_volume_intact(bucket, *group, volume)


def _first_replaceable_index(named: Sequence[Volume], found: Sequence[Volume], log_start: int) -> int:
    """Return the list index from which the volume files in ``named`` can be replaced by those in ``found``.

    ``named`` are the files that the partition's state lists. ``found`` are other files in the archive, such
    as the output of a later compaction. From the returned index on, both cover the same offsets.
    """
    at = named[-1].end_offset if named else 0
    for volume in reversed(found):
        if volume.base_offset < at <= volume.end_offset:
            at = volume.base_offset
    starts = {volume.base_offset for volume in found if volume.base_offset >= at}
    if at <= log_start:
        return 0
    return next((number for number, volume in enumerate(named) if volume.base_offset in starts), len(named))


def _end_offset(volumes: Sequence[Volume]) -> int:
    return volumes[-1].end_offset if volumes else 0


def _last_entry_of(volume: Volume) -> _EntryId:
    return _EntryId(volume.last_index, volume.last_term, volume.last_crc)


def _consecutive_batches(
    batches: Iterable[_Batch], start: int, stop: int, *, is_first: bool
) -> Iterator[_Batch]:
    """Yield batches from offset ``start`` on, and stop at the first gap or at a batch that extends past
    ``stop``.

    If ``is_first`` is true, the batches are for the partition's first volume file. The first batch may then
    begin before ``start``, because the log start offset can lie inside a batch.
    """
    for batch in batches:
        header = batch.header
        is_next = header.base_offset == start or (is_first and header.base_offset < start)
        if not is_next or header.next_offset > stop:
            return
        yield batch
        start = header.next_offset
        is_first = False


def _empty_frames(start: int, end: int, index: int, term: int) -> Iterator[tuple[Buffer, int]]:
    """Yield frames of empty batches that cover the offsets [start, end), each with a record count of 0."""
    for first in range(start, end, BATCH_OFFSETS_MAX):
        batch = batch_without_records(first, min(first + BATCH_OFFSETS_MAX, end), term)
        yield encode_frame(prev_crc=0, kind=BATCH, term=term, index=index, leader_time_ms=0, payload=batch), 0


def _replay(contents: GroupContents) -> tuple[PartitionState, list[_Batch]]:
    """Replay the log, and return the resulting state and the batches. Batches of transactions whose outcome
    is unknown are left out.
    """
    snapshot, entries = contents
    state = PartitionState() if snapshot is None else PartitionState.restore(snapshot.data)
    headers = {
        entry.index: BatchHeader.parse(entry.frame, FRAME_HEADER_BYTES)
        for entry in entries
        if entry.kind == BATCH
    }
    upcoming = deque(headers)  # The indexes of the batches that have not been replayed yet.
    batches: list[_Batch] = []
    # The batches of open transactions wait here, by producer id, until their marker is replayed.
    undecided: dict[int, list[_Batch]] = defaultdict(list)
    for entry in entries:
        while upcoming and upcoming[0] < entry.index:
            upcoming.popleft()
        if entry.index != state.applied_index + 1:
            next_batch_offset = headers[upcoming[0]].base_offset if upcoming else state.next_offset
            # Log entries are missing here. They held records or transaction markers only if the offsets jump
            # too.
            if next_batch_offset != state.next_offset:
                state.skip(entry.index - 1, next_batch_offset)
                # A missing marker may have ended any open transaction, so the outcome of their batches is
                # unknown.
                undecided.clear()
            state.applied_index = entry.index - 1
        state.apply_after_lost_entries(entry)

        header = headers.get(entry.index)
        if header is None:
            continue
        if header.is_control:
            is_aborted = not decode_marker(entry.payload, header).commit
            batches += (
                batch._replace(is_aborted=is_aborted) for batch in undecided.pop(header.producer_id, ())
            )
        if header.attributes & TRANSACTIONAL and not header.is_control:
            undecided[header.producer_id].append(_Batch(entry, header))
        else:
            batches.append(_Batch(entry, header))
    return state, sorted(batches, key=lambda batch: batch.entry.index)
