"""What the metadata records about a topic that was copied from the archive, or is being copied."""

from __future__ import annotations

from typing import Final

import msgspec

RESTORES_LEVEL: Final = 10


class Restore(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a restored topic. A later rewind needs it to translate the original's offsets."""

    cut: int
    """The number of the cut (cluster snapshot) that the records come from."""
    source_id: bytes
    """The id of the original topic."""
    command: str
    """The command that finishes the restore, for messages."""
    undo: str = ""
    """For a topic of a rewound pipeline, the name of the restore point that was marked before the rewind."""
    is_complete: bool = False
    """Until this is True, brokers let only the restore itself use the topic."""
