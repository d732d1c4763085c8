"""Bundles keep a partition's list of volumes short, however many volumes the archive has.

The list is copied into every Raft snapshot and every cut (cluster snapshot in the archive), so a long list
would make each new volume expensive. The leader therefore moves the descriptors of old archived volumes into
a small immutable file, a *bundle*, and a single list entry takes their place::

    list      [ bundle │ bundle │ bundle │ volume │ volume │ volume ]
                           │
    its file        [ volume │ volume │ … ]

The bundle's entry is a :class:`Volume` too, and its fields summarize the bundled volumes. Code that only
needs to know which offsets are covered can therefore treat bundles and volumes alike. Bundles are not nested.
They never contain a volume that replicas keep on disk, or a placeholder for lost records. Retention does not
rewrite a bundle, so the partition's first bundle may still name volumes below the log start offset, which no
longer exist.

Every replica has the bundles on its disk, and the archive has a copy. A bundle is named like a volume.
"""

from bisect import bisect_right
from collections.abc import Sequence
from hashlib import sha256
from operator import attrgetter
from typing import Final

import msgspec

from raftlog.errors import DamagedData
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.storage.checked_file import decode_checked_as, encode_checked

_MAGIC: Final = b"RLOGBNDL"
_VERSION: Final = 1
_END_OFFSET: Final = attrgetter("end_offset")


class BundleContent(msgspec.Struct, frozen=True, array_like=True):
    """The content of a bundle, which is an index file that describes many archived volume files."""

    term: int
    index: int
    """The leader's Raft log index when it created the bundle.

    The bundle's file name is a hash of its content, so ``term`` and ``index`` give two bundles of the same
    volumes different names. Deleting an unused bundle can therefore never delete a later bundle.
    """
    volumes: tuple[Volume, ...]


def encode_bundle(volumes: Sequence[Volume], term: int, index: int) -> tuple[Volume, bytes]:
    """Build a bundle, which is an index file that describes these consecutive archived volumes.

    Returns:
        The entry that replaces the volumes in the partition's list, and the content of the bundle's file.
    """
    # The leader's term and log index make the content, and so the file's name, differ from that of an earlier
    # bundle of the same volumes.
    body = msgspec.msgpack.encode(BundleContent(term, index, tuple(volumes)))
    data = encode_checked(_MAGIC, _VERSION, body)

    # The fields that are not replaced, such as the end offset, are those of the last volume.
    bundle = msgspec.structs.replace(
        volumes[-1],
        base_offset=volumes[0].base_offset,
        length=len(data),
        sha256=sha256(data).digest(),
        crc=0,
        record_count=sum(volume.record_count for volume in volumes),
        tombstone_count=sum(volume.tombstone_count for volume in volumes),
        max_timestamp=max(volume.max_timestamp for volume in volumes),
        bundled_count=len(volumes),
        bundled_bytes=sum(volume.length for volume in volumes),
    )
    return bundle, data


def decode_bundle(bundle: Volume, data: Buffer, path: str) -> tuple[Volume, ...]:
    """Return the volumes in a bundle (a file that lists many volumes), given the content of its file.

    Raises:
        DamagedData: The content is not that of this bundle.
    """
    if sha256(data).digest() != bundle.sha256:
        raise DamagedData(
            f"{path}: the content does not match the SHA-256 in the file name", path=path, position=0
        )
    return decode_checked_as(BundleContent, magic=_MAGIC, version=_VERSION, data=data, path=path).volumes


def position_of(volumes: Sequence[Volume], offset: int) -> int:
    """Return the index in ``volumes`` of the first volume that ends after ``offset``, or ``len(volumes)`` if
    there is none.
    """
    return bisect_right(volumes, offset, key=_END_OFFSET)


def entry_at(volumes: Sequence[Volume], offset: int) -> Volume | None:
    """Return the volume or bundle (a file that lists many volumes) that covers ``offset``, or None if there
    is none.
    """
    position = position_of(volumes, offset)
    if position < len(volumes) and volumes[position].base_offset <= offset:
        return volumes[position]
    return None
