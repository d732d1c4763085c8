"""Records how far the journal (WAL) has been confirmed, in a place that survives both a broker crash and a
failure of the data's file system.

With ``flush="interval"``, entries are confirmed as soon as they are written. Killing the process loses none
of them, because the kernel still has the written data. But if the file system shuts down after an error and
is remounted, they are lost even though the machine did not reboot. The directory looks the same in both
cases: the journal simply ends somewhere. The end position of each write is therefore stored with
:meth:`Disk.remember` before the write is confirmed. If, after an unclean stop, the journal ends below that
position or the position is unknown, entries may be missing.

The stored position also distinguishes a torn journal end from a damaged one, regardless of any topic's
settings.
"""

import struct
from typing import Final, NamedTuple

from raftlog.storage.disk import Disk
from raftlog.storage.manifest import Manifest

_NOTE: Final = struct.Struct(">QQ")


class Confirmed(NamedTuple):
    """The journal (WAL) positions up to which a broker had written and synced data."""

    written: int
    """The journal (WAL) position up to which writes may have been acknowledged. Recovery compares it with the
    journal's actual end to detect lost writes.

    The special value WRITES_UNTRUSTED means that written data may be lost, even if reads still return it.
    """
    synced: int
    """All data below this position was synced."""
    is_end_dropped: bool = False
    """True if an earlier, interrupted startup was discarding corrupt data at the end of the journal (WAL).
    The journal may then be shorter than ``synced``, which must not be reported as new damage.
    """

    def encode(self) -> bytes:
        return _NOTE.pack(self.written, self.synced)


WRITES_UNTRUSTED: Final = (1 << 64) - 1


async def recall_confirmed(disk: Disk, manifest: Manifest) -> Confirmed | None:
    """Return the journal (WAL) positions that the previous broker process had written and synced, or None if
    they are unknown.

    After a clean stop, the positions come from the manifest.
    """
    note = await disk.recall(manifest.disk_id)
    if manifest.clean and manifest.journal_end:
        written = synced = manifest.journal_end
    elif len(note) == _NOTE.size:
        written, synced = _NOTE.unpack(note)
    else:
        return None

    is_end_dropped = manifest.dropped_end == synced > 0
    return Confirmed(written, synced, is_end_dropped=is_end_dropped)
