"""Encodes small checksummed files, which are always replaced as a whole.

Layout (big endian)::

    0       8         10         12       16    20
    | magic | version | reserved | length | crc | body …

``length`` is the size of the body. ``crc`` is the CRC-32C of the first 16 bytes and the body.
"""

import struct
from typing import Final

import msgspec

from raftlog.errors import DamagedData, IncompatibleVersion
from raftlog.record.checksum import crc32c
from raftlog.record.frame import Buffer
from raftlog.storage.unreadable import unreadable_error, unreadable_ranges

_HEAD = struct.Struct(">8sHHI")
_CRC = struct.Struct(">I")
CHECKED_HEADER_BYTES: Final = _HEAD.size + _CRC.size


def encode_checked(magic: bytes, version: int, body: Buffer) -> bytes:
    """Prefix ``body`` with a header and checksum. The result is a whole file, or one section of a file."""
    head = _HEAD.pack(magic, version, 0, len(body))
    return b"".join((head, _CRC.pack(crc32c(body, crc32c(head))), body))


def checked_section_length(magic: bytes, data: Buffer, path: str) -> int:
    """Return the total length of the checksummed section at the start of ``data``, according to its header.

    Raises:
        DamagedData: ``data`` does not start with such a header.
    """
    # A read marks the pages that the disk could not read. Report those as unreadable, because they may be
    # intact.
    if unreadable := unreadable_ranges(data):
        raise unreadable_error(path, unreadable[0].start)
    if len(data) < CHECKED_HEADER_BYTES:
        raise DamagedData(
            f"{path}: the file has only {len(data)} bytes, which is too short for its header",
            path=path,
            position=0,
        )

    file_magic, _, _, length = _HEAD.unpack_from(data)
    if file_magic != magic:
        raise DamagedData(
            f"{path} is damaged or is another kind of file: it begins with {file_magic!r} instead of "
            f"{magic!r}",
            path=path,
            position=0,
        )
    return CHECKED_HEADER_BYTES + int(length)


def decode_checked(magic: bytes, version: int, data: Buffer, path: str, *, exact: bool = True) -> memoryview:
    """Verify a checksummed file and return its body.

    Args:
        version: The newest format version that the caller can read.
        path: The file's path, for error messages.
        exact: If True, reject extra bytes after the body.

    Raises:
        DamagedData: The file is truncated, is of another kind, or has a wrong checksum.
        IncompatibleVersion: The file was written by a later release.
    """
    size = checked_section_length(magic, data, path)
    if len(data) < size or (exact and len(data) != size):
        raise DamagedData(
            f"{path}: the file is {len(data)} bytes long, but its header says {size}",
            path=path,
            position=len(data),
        )

    view = memoryview(data)
    (crc,) = _CRC.unpack_from(data, _HEAD.size)
    body = view[CHECKED_HEADER_BYTES:size]
    if crc32c(body, crc32c(view[: _HEAD.size])) != crc:
        raise DamagedData(
            f"{path} is damaged: its checksum does not match its content", path=path, position=0
        )

    # The version is checked last, so that a damaged version field is reported as damage.
    _, file_version, _, _ = _HEAD.unpack_from(data)
    if file_version > version:
        raise IncompatibleVersion(
            f"{path} has version {file_version}, but this release reads only format versions up to "
            f"{version}: upgrade raftlog"
        )
    return body


def decode_checked_as[T](
    kind: type[T], magic: bytes, version: int, data: Buffer, path: str, *, exact: bool = True
) -> T:
    """Verify a file with :func:`decode_checked`, and decode its body from msgpack as type ``kind``. Raises
    the same errors as that function.
    """
    body = decode_checked(magic, version, data, path, exact=exact)
    try:
        return msgspec.msgpack.decode(body, type=kind)
    # The checksum is correct, but this release never writes such a body.
    except msgspec.DecodeError as error:
        raise DamagedData(
            f"{path}: cannot decode the file's content: {error}", path=path, position=0
        ) from error
