"""Encodes Raft messages for the wire. One network frame between two brokers carries many messages of many
groups.

A message is encoded as a msgpack array that begins with its tag. The entries of an AppendRequest go into the
payload instead, one after another, as the same bytes that the journal (WAL) and the segments hold. On the
receiving side, large entries are views of the socket buffer, and small ones are copied out of it.

Everything that a peer sends is validated here, including types, so the Raft core only ever sees well-formed
messages.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftlog.errors import CorruptFrame, ProtocolError
from raftlog.net.rpc_peers import RaftMessages
from raftlog.raft import types as t
from raftlog.record.frame import Buffer, frame_length, split_frames

_APPEND: Final = 3
_RECEIVE_BUFFERS: Final = bytes, bytearray
_ZERO_COPY_ENTRY_BYTES_MIN: Final = 4096
"""The minimum average size at which received log entries are kept as views of the receive buffer.

Smaller entries are copied. A memoryview would take too much memory relative to their size, and copying them
takes hardly any time.
"""


class _AppendRow(msgspec.Struct, frozen=True, array_like=True, tag_field="t", tag=_APPEND):
    """An AppendRequest without its entries."""

    to: int
    sender: int
    term: int
    prev_index: int
    prev_term: int
    prev_crc: int
    commit: int


class _Rows(msgspec.Struct, array_like=True):
    """All messages of one network frame. This is a struct because msgspec re-analyses other types on every
    call.
    """

    rows: list[
        _AppendRow
        | t.VoteRequest
        | t.VoteResponse
        | t.AppendResponse
        | t.Heartbeat
        | t.HeartbeatResponse
        | t.InstallSnapshot
        | t.InstallSnapshotResponse
        | t.TimeoutNow
        | t.ReadIndexRequest
        | t.ReadIndexResponse
    ]


def encode_messages(messages: Sequence[t.Message]) -> tuple[RaftMessages, list[Buffer]]:
    """Encode messages as the header and payload buffers of one network frame, without copying the entries."""
    rows: list[Any] = []
    # The entries of all append requests form the payload. ``lengths`` says how many bytes belong to each
    # request.
    lengths: list[int] = []
    buffers: list[Buffer] = []
    for message in messages:
        if type(message) is t.AppendRequest:
            # A tuple with the fields of ``_AppendRow`` encodes to the same bytes, and is cheaper to build.
            rows.append(
                (
                    _APPEND,
                    message.to,
                    message.sender,
                    message.term,
                    message.prev_index,
                    message.prev_term,
                    message.prev_crc,
                    message.commit,
                )
            )
            length = 0
            for entry in message.entries:
                buffers.append(entry.frame)
                length += len(entry.frame)
            lengths.append(length)
        else:
            rows.append(message)
    return RaftMessages(rows, lengths), buffers


def decode_messages(frame: RaftMessages, payload: memoryview) -> list[t.Message]:
    """Decode the Raft messages in one network frame.

    Raises:
        ProtocolError: A tag is unknown, a field has the wrong type, the lengths do not add up to the payload,
            or an entry fails its checksum.
    """
    lengths = frame.lengths
    if sum(lengths) != len(payload) or (lengths and min(lengths) < 0):
        raise ProtocolError(
            f"malformed Raft message: the entry lengths in its header ({lengths}) must be non-negative "
            f"and add up to the payload's {len(payload)} bytes"
        )

    messages: list[t.Message] = []
    position = append_count = 0
    try:
        for row in msgspec.convert((frame.messages,), _Rows).rows:
            if isinstance(row, _AppendRow):
                end = position + lengths[append_count]
                messages.append(_append_request(row, payload[position:end]))
                position = end
                append_count += 1
            else:
                messages.append(row)
    except (LookupError, msgspec.ValidationError) as error:
        raise ProtocolError(f"malformed Raft message: {error!r}") from error

    if append_count != len(lengths):
        raise ProtocolError(
            f"malformed Raft message: its header lists {len(lengths)} entry lengths, expected one for "
            f"each of its {append_count} append requests"
        )
    return messages


def _append_request(head: _AppendRow, frames: memoryview) -> t.AppendRequest:
    """Build an AppendRequest from its header and the bytes of its entries, after checking that the entries
    are intact and follow ``prev_index``.
    """
    try:
        if len(frames) < _ZERO_COPY_ENTRY_BYTES_MIN:
            entries = split_frames(frames, t.Entry, copy=True)
        else:
            entries = _split_large(frames)
    except CorruptFrame as error:
        raise ProtocolError(f"received a damaged log entry from another broker: {error}") from error

    if entries and (
        entries[0].index != head.prev_index + 1 or entries[-1].index != head.prev_index + len(entries)
    ):
        raise ProtocolError(
            f"malformed append request: expected {len(entries)} consecutive entries after index "
            f"{head.prev_index}, got indexes {entries[0].index} to {entries[-1].index}"
        )

    # The arguments are positional for speed: this runs for every append request.
    return t.AppendRequest(
        head.to,
        head.sender,
        head.term,
        head.prev_index,
        head.prev_term,
        head.prev_crc,
        head.commit,
        tuple(entries),
    )


def _split_large(frames: memoryview) -> list[t.Entry]:
    """Split received bytes into log entries, without copying them where that is worthwhile.

    If the entries are large and fill most of the receive buffer, they are returned as views of the buffer. In
    all other cases they are copied, because even a small view keeps the whole buffer in memory.
    """
    received = frames.obj
    assert isinstance(received, _RECEIVE_BUFFERS)
    is_small_part_of_buffer = 4 * len(frames) < 3 * len(received)
    if is_small_part_of_buffer or frame_length(frames) < _ZERO_COPY_ENTRY_BYTES_MIN:
        return split_frames(frames, t.Entry, copy=True)

    entries = split_frames(frames, t.Entry, copy=False)
    if len(frames) >= _ZERO_COPY_ENTRY_BYTES_MIN * len(entries):
        return entries
    # Only the first entry was known to be large, and the average turned out to be small.
    return [replace(entry, frame=bytes(entry.frame)) for entry in entries]
