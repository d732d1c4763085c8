"""Compresses and decompresses the records of a batch, with a limit on the decompressed size.

Compression is done here because aiokafka's codec always uses LZ4 level 9, which is 13 times slower than the
fast level (about 0.8 ms per MB). LZ4 blocks are independent, because Kafka's Java client rejects linked
blocks.

A records section may consist of several lz4 or zstd frames, or several gzip members, as those formats allow.

gzip and snappy batches come from other clients, and are recompressed only when compaction has removed records
from them. A snappy section is either one block, or several blocks in the framing of xerial's snappy-java (big
endian)::

    | 82 "SNAPPY" 00 | version i32 | compatible version i32 | block length i32 | block | …

Sources: RFC 1952; RFC 8878; ``org.xerial.snappy.SnappyOutputStream``; google/snappy's
``format_description.txt``.
"""

import contextlib
import struct
import threading
import zlib
from collections.abc import Callable
from typing import Any, Final

import cramjam
import lz4.frame
import zstandard

from raftlog.errors import CorruptBatch
from raftlog.record.batch import Compression
from raftlog.record.frame import Buffer

UNCOMPRESSED_BYTES_MAX: Final = 128 * 1024 * 1024
"""The maximum decompressed size of one batch's records. A limit is needed because lz4 can expand data 255
times, and zstd thousands of times.
"""

_ZSTD_LEVEL: Final = 1
_STEP_BYTES: Final = 1024 * 1024
_FIRST_STEP_BYTES: Final = 64 * 1024
_FRAMES_MAX: Final = 1_000
"""The maximum number of compression frames in one batch. No real client writes this many, and each one takes
time to decompress.
"""
_GZIP_WINDOW: Final = 16 + zlib.MAX_WBITS
"""zlib's ``wbits`` value for the largest window, with a gzip header and trailer."""
_XERIAL_MAGIC: Final = b"\x82SNAPPY\0"
_XERIAL_HEADER_BYTES: Final = 16
_XERIAL_VERSIONS: Final = struct.pack(">ii", 1, 1)
_XERIAL_BLOCK_BYTES: Final = 32 * 1024
_BLOCK_LENGTH: Final = struct.Struct(">i")


class _ZstdContexts(threading.local):
    """Holds one set of zstandard contexts per thread. They take 7 µs to create, and must not be shared
    between threads.
    """

    def __init__(self) -> None:
        self.compressor = zstandard.ZstdCompressor(level=_ZSTD_LEVEL)
        self.decompressor = zstandard.ZstdDecompressor()


_zstd = _ZstdContexts()


def compress(kind: Compression, data: Buffer) -> bytes:
    """Compress a records section. lz4 and zstd frames include the size of their content.

    Raises:
        ValueError: ``kind`` is not a compression codec.
    """
    if kind is Compression.LZ4:
        # Level 0 is the fast one. The blocks are independent, because Kafka's Java client rejects linked
        # ones.
        compressed: bytes = lz4.frame.compress(
            data,
            compression_level=0,
            block_size=lz4.frame.BLOCKSIZE_MAX256KB,
            block_linked=False,
            store_size=True,
        )
        return compressed
    if kind is Compression.ZSTD:
        return _zstd.compressor.compress(data)
    if kind is Compression.GZIP:
        stream = zlib.compressobj(wbits=_GZIP_WINDOW)
        return stream.compress(data) + stream.flush()
    if kind is Compression.SNAPPY:
        return _compress_snappy(data)
    raise ValueError(f"{kind!r} is not a compression codec")


def _compress_snappy(data: Buffer) -> bytes:
    view = memoryview(data)
    pieces = [_XERIAL_MAGIC, _XERIAL_VERSIONS]
    for at in range(0, len(view), _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(view[at : at + _XERIAL_BLOCK_BYTES]))
        pieces += (_BLOCK_LENGTH.pack(len(block)), block)
    return b"".join(pieces)


def decompress(kind: int, data: Buffer, bytes_max: int = UNCOMPRESSED_BYTES_MAX) -> bytes:
    """Decompress a records section.

    Memory use is limited to ``bytes_max`` plus one decompression step, regardless of the sizes that the data
    claims.

    Raises:
        CorruptBatch: the data is damaged or truncated, has trailing bytes, uses an unsupported codec, or
            expands to more than ``bytes_max``.
    """
    try:
        if kind == Compression.LZ4:
            return _decompress_lz4(data, bytes_max)
        if kind == Compression.ZSTD:
            return _decompress_zstd(data, bytes_max)
        if kind == Compression.GZIP:
            return _decompress_gzip(data, bytes_max)
        if kind == Compression.SNAPPY:
            return _decompress_snappy(data, bytes_max)
    except (RuntimeError, zstandard.ZstdError, zlib.error, cramjam.DecompressionError) as error:
        # lz4.frame raises RuntimeError for invalid data
        raise CorruptBatch(f"cannot decompress the batch's records: {error}") from error
    raise CorruptBatch(f"records use unsupported compression {kind}")


def _too_large_error(bytes_max: int) -> CorruptBatch:
    return CorruptBatch(f"records decompress to more than the limit of {bytes_max} bytes")


def _too_many_frames_error() -> CorruptBatch:
    return CorruptBatch(f"records are compressed in more than {_FRAMES_MAX} pieces")


def _decompress_lz4(data: Buffer, bytes_max: int) -> bytes:
    """Decompress one or more consecutive lz4 frames. Raise CorruptBatch if the result would exceed
    ``bytes_max``.
    """
    # A frame may state the size of its content. That claim is not trusted, so the output is counted too.
    claimed_size: int = lz4.frame.get_frame_info(data)["content_size"]  # 0 if the size is not stored
    if claimed_size > bytes_max:
        raise _too_large_error(bytes_max)
    # lz4 expands at most 255-fold, so a small frame needs no steps, which take three times as long.
    if len(data) * 256 <= min(bytes_max, _STEP_BYTES):
        with contextlib.suppress(RuntimeError):  # The steps below say what is wrong.
            whole, consumed = lz4.frame.decompress(data, return_bytes_read=True)
            if consumed == len(data):
                return bytes(whole)

    view = memoryview(data)
    pieces: list[bytes] = []
    position = total = 0
    for _ in range(_FRAMES_MAX):
        context = lz4.frame.create_decompression_context()
        ended = False
        while not ended:
            # If the frame states its decompressed size correctly, the first call decompresses all of it.
            # Otherwise continue in small steps, so that memory use stays limited.
            step = claimed_size if claimed_size and not pieces else _STEP_BYTES
            piece, consumed, ended = lz4.frame.decompress_chunk(context, view[position:], max_length=step)
            if not piece and not consumed and not ended:
                raise CorruptBatch("lz4 frame is truncated")
            position += consumed
            total += len(piece)
            if total > bytes_max:
                raise _too_large_error(bytes_max)
            pieces.append(piece)
        if position == len(view):
            return pieces[0] if len(pieces) == 1 else b"".join(pieces)
    raise _too_many_frames_error()


def _decompress_zstd(data: Buffer, bytes_max: int) -> bytes:
    """Decompress one or more consecutive zstd frames. Raise CorruptBatch if the result would exceed
    ``bytes_max``.
    """
    claimed_size = zstandard.frame_content_size(data)  # -1 if the size is not stored
    if claimed_size > bytes_max:
        raise _too_large_error(bytes_max)
    if claimed_size > 0:
        # This single call fails if the data has several zstd frames. The streaming code below handles that
        # case.
        with contextlib.suppress(zstandard.ZstdError):
            return _zstd.decompressor.decompress(data, max_output_size=claimed_size, allow_extra_data=False)

    # Decompress twice. The first pass enforces the size limit, but cannot detect a truncated last frame. The
    # second pass detects that.
    with zstandard.ZstdDecompressor().stream_reader(data, read_across_frames=True) as reader:
        if len(reader.read(bytes_max + 1)) > bytes_max:
            raise _too_large_error(bytes_max)
    return _decompress_streams(
        data,
        bytes_max,
        lambda: zstandard.ZstdDecompressor().decompressobj(),
        lambda stream, fed, _: stream.decompress(fed),
    )


def _decompress_gzip(data: Buffer, bytes_max: int) -> bytes:
    return _decompress_streams(
        data,
        bytes_max,
        lambda: zlib.decompressobj(_GZIP_WINDOW),
        lambda stream, fed, most: stream.decompress(fed, most),
    )


def _decompress_streams(
    data: Buffer,
    bytes_max: int,
    new_decompressor: Callable[[], Any],
    decompress: Callable[[Any, memoryview, int], bytes],
) -> bytes:
    """Decompress a sequence of concatenated streams.

    The input is fed in growing chunks instead of all at once, because each stream returns a copy of the
    unused part of its last chunk.

    Args:
        new_decompressor: creates a decompressor for one stream.
        decompress: feeds a chunk to a decompressor. Its third argument is the approximate limit on the output
            size.
    """
    view = memoryview(data)
    pieces: list[bytes] = []
    position = total = 0
    for _ in range(_FRAMES_MAX):
        stream = new_decompressor()
        step = _FIRST_STEP_BYTES
        while not stream.eof:
            chunk = view[position : position + step]
            if not chunk:
                raise CorruptBatch("compressed records are truncated")
            pieces.append(decompress(stream, chunk, bytes_max + 1 - total))
            total += len(pieces[-1])
            if total > bytes_max:
                raise _too_large_error(bytes_max)
            position += len(chunk)
            step *= 2

        # The last chunk may have reached into the next stream.
        position -= len(stream.unused_data)
        if position == len(view):
            return b"".join(pieces)
    raise _too_many_frames_error()


def _decompress_snappy(data: Buffer, bytes_max: int) -> bytes:
    """Decompress snappy data, which is either one block or the framing of xerial's snappy-java: a header, and
    then blocks that each begin with their length.
    """
    view = memoryview(data)
    if bytes(view[: len(_XERIAL_MAGIC)]) != _XERIAL_MAGIC:
        return _decompress_block(view, bytes_max)

    pieces: list[bytes] = []
    position = _XERIAL_HEADER_BYTES
    end = len(view)
    while position < end:
        if end - position < _BLOCK_LENGTH.size:
            raise CorruptBatch("the snappy data is truncated: the last snappy block has no length field")
        (length,) = _BLOCK_LENGTH.unpack_from(view, position)
        position += _BLOCK_LENGTH.size
        if not 0 < length <= end - position:
            raise CorruptBatch(
                f"a snappy block claims {length} bytes, but {end - position} are left in the compressed data"
            )
        pieces.append(_decompress_block(view[position : position + length], bytes_max))
        bytes_max -= len(pieces[-1])
        position += length
    return b"".join(pieces)


def _decompress_block(block: memoryview, bytes_max: int) -> bytes:
    if cramjam.snappy.decompress_raw_len(block) > bytes_max:
        raise _too_large_error(bytes_max)
    return bytes(cramjam.snappy.decompress_raw(block))
