"""Repairs as much as possible of a damaged range of log entries when no single peer has the whole range.

An ordinary repair needs an unbroken chain of entries. If one entry is damaged on every replica, there is no
such chain, although the entries around it may be intact somewhere::

    this replica   | 6 | ################# | 11 |
    a peer         | 6 | 7 | ##### | 9 | 10 | 11 |        only 8 is lost, unless the archive has it

All replicas store an entry at the same position of the same segment. Every valid entry that the archive or a
peer has within the range is therefore copied to its position. The chain of checksums then decides, as for any
other bytes on the disk, which of them belong to this log.

A peer whose disk cannot read the range may still have it, and says so in its response.
"""

from contextlib import closing, suppress
from functools import partial
from typing import Final

from raftlog.archive.cuts import CutIndex, newest_cut
from raftlog.archive.topics import read_range
from raftlog.broker.partitions.host import PartitionHost
from raftlog.broker.recovery.loss.other_copies import check_accepted, check_responded
from raftlog.errors import (
    ArchiveRefused,
    ArchiveUnavailable,
    Busy,
    DamagedData,
    ProtocolError,
    RaftlogError,
    StorageFailed,
)
from raftlog.model.consents import name_ranges
from raftlog.model.replica_faults import WAITS_FOR_ARCHIVE
from raftlog.net.rpc_repair import SegmentBytesRequest, SegmentBytesResponse
from raftlog.record.frame import iter_frames
from raftlog.state.image import Topic
from raftlog.storage.disk import Disk
from raftlog.storage.repair.intact_frames import READ_BYTES, frames_after, valid_run
from raftlog.storage.repair.missing_records import DamagedRange
from raftlog.storage.repair.segment_writer import SegmentWriter
from raftlog.storage.segments.segment import Segment, segment_path
from raftlog.storage.unreadable import PAGE_BYTES, mark_unreadable, round_up_to_page, unreadable_ranges

_TIMEOUT_S: Final = 5.0
_POSITION_MAX: Final = 1 << 62


class SegmentSalvage:
    """Recovers the damaged log entries of this broker's segments from peers and from the archive. It also
    serves this broker's segments to peers that are recovering their own entries.
    """

    def __init__(self, host: PartitionHost, disk: Disk) -> None:
        self._host = host
        self._disk = disk

    async def salvage(self, segment: Segment, *, is_final: bool = False) -> bool:
        """Fill the damaged ranges of a segment with every entry that a peer or the archive still has.

        Args:
            is_final: True if the ranges that the segment already skips are about to be deleted. Every replica
                then has to respond for those too.

        Returns:
            True if no damage is left, and False if no peer can supply the remaining damaged entries.

        Raises:
            RaftlogError: The archive, or a replica that may have the entries, does not respond. Or a
                peer's disk cannot read the entries, and no user has accepted their loss.
            FileNotFoundError: The topic, the replica or the segment has been removed.
        """
        host = self._host
        spec = segment.spec
        topic = host.image.topic_by_id(spec.topic_id)
        if topic is None:
            raise FileNotFoundError(segment.path)

        ranges, silent_replicas, is_unreadable_on_peer = await self._copy_from_peers(segment, topic)

        try:
            if ranges and await self._copy_from_archive(segment, ranges):
                ranges = await host.store.damage.find_damaged_ranges(segment)
        except (ArchiveUnavailable, ArchiveRefused, Busy) as error:
            offsets = name_ranges((damaged.lost.span(spec) for damaged in ranges), is_internal=spec.internal)
            raise Busy(
                f"it has damaged records at {offsets}, and waits for the archive, which may have them: "
                f"{error}",
                waits_for=WAITS_FOR_ARCHIVE,
            ) from error

        # The caller will give up the remaining ranges. Raise if a replica may still have them. Ranges that
        # were given up earlier need no response again.
        given_up = () if is_final else host.store.damage.missing.get(spec.replica_id, ())
        newly_lost = [damaged.lost.span(spec) for damaged in ranges if damaged.lost not in given_up]
        check_responded(host, topic, spec, newly_lost, silent_replicas)
        # What a peer's disk could not read may be intact, so giving it up needs a user's consent.
        if is_unreadable_on_peer:
            check_accepted(host, spec, [damaged.lost.span(spec) for damaged in ranges])
        return not ranges

    async def _copy_from_peers(
        self, segment: Segment, topic: Topic
    ) -> tuple[list[DamagedRange], list[int], bool]:
        """Copy the valid entries that the other replicas have into the damaged ranges of a segment.

        Returns:
            The ranges that are still damaged, the ids of the replicas that did not respond, and whether a
            peer's disk could not read some of the entries.
        """
        host = self._host
        spec = segment.spec
        find_ranges = partial(host.store.damage.find_damaged_ranges, segment)
        ranges = await find_ranges()
        silent: list[int] = []
        is_unreadable = False
        for member, broker_id in topic.partitions[spec.partition].members:
            if member == spec.replica_id:
                continue
            writer = host.store.damage.start_salvage(segment)
            sources = [_PeerFile(host, broker_id, member, segment, damaged.end) for damaged in ranges]
            try:
                copied = [
                    await self._copy_valid_entries(source, damaged, writer)
                    for source, damaged in zip(sources, ranges, strict=True)
                ]
            except RaftlogError:
                silent.append(member)
            else:
                await writer.flush()
                is_unreadable |= any(source.is_unreadable for source in sources)
                if any(copied):
                    ranges = await find_ranges()
        return ranges, silent, is_unreadable

    async def _copy_valid_entries(
        self, source: _PeerFile, damaged: DamagedRange, writer: SegmentWriter
    ) -> bool:
        """Copy a peer's valid entries into the damaged range of the file. Return whether any were copied."""
        lost = damaged.lost
        copied_end = 0
        async for position, header in frames_after(source, lost.position, lost.first_index, lost.last_index):
            frame = await source.read(position, header.length)
            # The peer's disk may have failed since the entry was found, and its filler must not be written.
            if valid_run(frame, header.index, header.prev_crc, header.length):
                if position != copied_end:
                    # There is a gap before this entry. Complete the page in which the gap begins, and then
                    # the one in which it ends.
                    await _fill_page(source, writer, copied_end, min(round_up_to_page(copied_end), position))
                    start = max(position - position % PAGE_BYTES, lost.position, round_up_to_page(copied_end))
                    await _fill_page(source, writer, start, position)
                await writer.add(position, frame)
                copied_end = position + header.length
        await _fill_page(source, writer, copied_end, round_up_to_page(copied_end))
        return copied_end > 0

    async def _copy_from_archive(self, segment: Segment, ranges: list[DamagedRange]) -> bool:
        """Fill the damaged ranges with log entries from the archive's newest cut (cluster snapshot). Return
        whether any entries were copied.

        A cut has only recent entries. Older records are archived in volume files, and need not be copied,
        because a replica reads those files in place of its lost entries.
        """
        archive = self._host.archive
        spec = segment.spec
        if archive is None and self._host.image.archive:
            raise Busy("this broker cannot use the archive")
        if archive is None or (cut := await newest_cut(archive.bucket)) is None:
            return False

        pieces = await CutIndex.read(archive.bucket, cut, lost=set())
        # Each range needs one particular entry next, which is identified by its index and the checksum of its
        # predecessor. The values are the entry's position, and the last index of its range.
        next_entries = {
            (damaged.lost.first_index, damaged.prev_crc): (damaged.lost.position, damaged.lost.last_index)
            for damaged in ranges
        }
        has_copied = False
        writer = self._host.store.damage.start_salvage(segment)
        for place in pieces.entry_places(spec.topic_id, spec.partition):
            # If this part of the archive is damaged too, skip it and try the remaining parts.
            with suppress(DamagedData):
                async for frames in read_range(archive.bucket, place):
                    for header, frame_start in iter_frames(frames, check=False):
                        # An entry that no range needs gets the last index 0, and so fails the test below.
                        position, last_index = next_entries.pop((header.index, header.prev_crc), (0, 0))
                        if header.index <= last_index:
                            await writer.add(position, frames[frame_start : frame_start + header.length])
                            next_entries[header.index + 1, header.crc] = position + header.length, last_index
                            has_copied = True
        await writer.flush()
        return has_copied

    async def serve_segment(self, request: SegmentBytesRequest) -> tuple[SegmentBytesResponse, bytes]:
        """Return a chunk of a segment file to a peer that is repairing its own copy of the segment.

        An empty chunk means that this replica definitely has no data at the requested position, unless the
        response says that the file is unreadable.

        Raises:
            Busy: The segment is gone, but this replica may still have its records in compacted or archived
                files.
        """
        if not 0 <= request.position < _POSITION_MAX:
            raise ProtocolError(f"invalid request for a segment: the position is out of range: {request}")

        store = self._host.store
        size = min(request.bytes_max, READ_BYTES)
        log = store.logs.get(request.replica_id)
        is_flush_blocked = False
        if log is not None:
            # The requested log entries may so far be only in memory and in the write-ahead log. Flush them to
            # the segment file, because the code below reads that file directly.
            await store.seal(log)
            # A flush may be waiting for a page that the disk cannot read. The file may then lack entries that
            # this replica has, so the response must not say that they are gone.
            is_flush_blocked = store.is_flush_postponed(log)
            if request.base_index < log.first_index:
                raise Busy("the replica has already deleted, compacted or archived this segment")
            segment = log.segment_of(request.base_index)
            end = segment.end_position if segment.base_index == request.base_index else 0
            size = min(size, end - request.position)

        path = segment_path(request.replica_id, request.base_index, request.base_offset)
        try:
            with closing(await self._disk.open(path)) as file:
                data = await file.read(request.position, max(size, 0))
        except FileNotFoundError:
            return SegmentBytesResponse(), b""
        except StorageFailed:
            return SegmentBytesResponse(is_unreadable=True), b""
        return SegmentBytesResponse(is_flush_blocked or bool(unreadable_ranges(data))), data


async def _fill_page(source: _PeerFile, writer: SegmentWriter, start: int, end: int) -> None:
    """Copy the rest of a page that has valid entries, if it belongs to an entry that the peer cannot read
    whole.

    An unreadable page can only be written whole, so the valid entries would be lost without these bytes. They
    cannot be verified yet, but no checksum speaks against them, and this replica may have the entry's other
    pages.
    """
    if start < end and source.is_unreadable:
        # If the peer can read the bytes on both sides, its entry is corrupt rather than partly unreadable.
        around = await source.read(max(start - 1, 0), 1), await source.read(end, 1)
        data = await source.read(start, end - start)
        if any(map(unreadable_ranges, around)) and not unreadable_ranges(data):
            await writer.add(start, data)


class _PeerFile:
    """Reads a peer's copy of a segment, as if the file ended at position ``end``.

    Attributes:
        is_unreadable: True if the peer's disk has failed any of the reads.
    """

    def __init__(
        self, host: PartitionHost, broker_id: int, replica_id: int, segment: Segment, end: int
    ) -> None:
        self.path = segment.path
        self.is_unreadable = False
        self._send = partial(host.router.send_for_payload, broker_id, timeout=_TIMEOUT_S)
        self._request = partial(SegmentBytesRequest, replica_id, segment.base_index, segment.base_offset)
        self._end = end
        self._last_read = 0, b""

    async def read(self, position: int, size: int) -> bytes:
        """Return up to ``size`` bytes of the peer's file at ``position``. If the peer's disk cannot read some
        of them, set ``is_unreadable`` and mark the result as unreadable.
        """
        # Serve the read from the previous result if possible. The caller scans a large chunk and then reads
        # each entry in it again, and a request for each small entry would keep the partition offline for
        # minutes.
        start, last_data = self._last_read
        if start <= position and position + size <= start + len(last_data):
            return last_data[position - start : position - start + size]

        data = bytearray()
        size = min(size, self._end - position)
        is_unreadable = False
        while len(data) < size:
            response, chunk = await self._send(self._request(position + len(data), size - len(data)))
            is_unreadable |= response.is_unreadable
            if not chunk:
                break
            data += chunk

        self.is_unreadable |= is_unreadable
        if is_unreadable:
            return mark_unreadable(bytes(data))
        result = bytes(data)
        self._last_read = position, result
        return result

    def try_read(self, position: int, size: int) -> None:
        return None

    def close(self) -> None:
        """Do nothing. The peer reopens the file for each read, so there is nothing to close."""
