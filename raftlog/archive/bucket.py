"""Defines the ``Bucket`` interface, through which all archive objects are accessed. Tests pass a simulated
one.

A Bucket is rooted in one folder. Object names are relative to that folder, with "/" as the separator. Objects
are written atomically and never modified in place, so a reader sees either a complete object or none.

Every error names the object:

- FileNotFoundError: The object does not exist.
- FileExistsError: :meth:`Bucket.create` found an existing object.
- ArchiveUnavailable: The store is unreachable or temporarily failing. A retry may succeed.
- ArchiveRefused: The store rejected the request because a permission or the bucket itself is missing. A retry
  will fail in the same way.
"""

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, Protocol

from raftlog.errors import ArchiveRefused, DamagedData
from raftlog.record.frame import Buffer


class ListedObject(NamedTuple):
    """An object in a listing."""

    name: str
    size: int
    modified_ms: int
    """The time at which the object was written, by the store's clock."""


class Bucket(Protocol):
    """A folder in an object store."""

    @property
    def url(self) -> str:
        """The folder's URL, for use in messages. It contains no credentials."""

    @property
    def keeps_versions(self) -> bool:
        """True if the store keeps removed objects as old versions, judging by its responses to writes
        so far.
        """

    async def create(self, name: str, data: Buffer) -> None:
        """Write an object that must not exist yet. If several callers try at the same time, exactly one
        succeeds.

        Raises:
            FileExistsError: The object exists. It may be the caller's own, if an earlier call had an unknown
                outcome.
            ArchiveUnavailable: The request failed. If ``indeterminate`` is set, the object may have been
                written anyway, or may still appear later.
        """

    async def put(self, name: str, *parts: Buffer) -> None:
        """Write the concatenation of ``parts`` as an object, replacing any object of that name.

        The buffers are not copied, so the caller must not modify them afterwards, even if the call is
        cancelled.
        """

    async def read(self, name: str, start: int = 0, size: int | None = None) -> Buffer:
        """Read ``size`` bytes from position ``start``, or all remaining bytes if ``size`` is None. Fewer
        bytes are returned at the end of the object.
        """

    def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        """Yield the objects under ``folder`` whose names sort after ``after``, in pages.

        The objects may come in any order, as they do from S3 Express. Objects that are written or removed
        during the listing may or may not be included. Stores disagree on whether ``a!`` sorts after ``a/b``,
        so archives never use such names.
        """

    async def remove(self, names: Sequence[str]) -> None:
        """Remove these objects, ignoring any that do not exist."""


def is_in_cold_tier(error: ArchiveRefused) -> bool:
    """Return whether a read was rejected only because the object is in a cold tier, such as Glacier."""
    return bool(error.details.get("is_in_cold_tier"))


def missing_object_error(error: FileNotFoundError, path: str) -> DamagedData:
    """Return the error for an object that does not exist although the archive refers to it."""
    return DamagedData(f"the archive is damaged: its object {error} is missing", path=path, position=0)
