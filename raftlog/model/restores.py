"""What the metadata records about a topic that was copied from the archive, or is being copied."""

import msgspec


class Restore(msgspec.Struct, frozen=True, array_like=True):
    """Says where a restored topic came from.

    If a group is later rewound to an older restore point, this information is needed to translate the offsets
    of the original topic into those of the restored topic.
    """

    cut: int
    """The number of the cut (cluster snapshot) that the records come from."""
    source_id: bytes
    """The id of the original topic."""
    command: str
    """The shell command that finishes the restore if it was interrupted. Error messages show it to the user.
    """
    undo: str = ""
    """If the topic was restored in order to rewind a pipeline, the name of the restore point that was saved
    just before the rewind.
    """
    is_complete: bool = False
    """True once the restore has finished. Until then, brokers reject all requests for the topic except those
    of the restore itself.
    """
