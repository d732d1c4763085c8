"""Stores which cuts (cluster snapshots) an archive keeps as restore points.

::

    points/policy                    how long points are kept
    points/<name>@<cut>@<expiry>     a *mark*, which names a cut and keeps it until the expiry; empty

These settings are in the archive and not in the cluster's metadata, because a restore rolls the metadata
back. A mark has all its data in its object's name, so one listing reads all marks.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cut_times import clocks_agree
from raftlog.errors import ConfigError, DamagedData
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

POINTS: Final = "points"
POLICY: Final = f"{POINTS}/policy"
BEFORE_RESTORE: Final = "before-restore"
"""Before the cluster is restored, its newest snapshot is given a name with this prefix, such as
"before-restore-42", so that the restore can be undone.
"""
NAME_CHARS_MAX: Final = 150
MARK_KEPT_MS: Final = 86_400_000
"""By default, the name of a restore point expires after this time. If the archive keeps its restore points
for longer, the default is that longer time instead.
"""
_MAGIC: Final = b"RLOGKEEP"
_VERSION: Final = 1
_NAME: Final = re.compile(f"[A-Za-z][A-Za-z0-9._-]{{0,{NAME_CHARS_MAX - 1}}}")
_MARK: Final = re.compile(f"{POINTS}/({_NAME.pattern})@([0-9]{{1,19}})@([0-9]{{1,19}})")
_TIME_WORDS: Final = ("now", "today", "yesterday")


class Policy(msgspec.Struct, frozen=True, array_like=True):
    """Says how long an archive keeps its restore points."""

    keep_ms: int = 0
    """How long restore points are kept, or 0 if the archive keeps only the cluster snapshots of the last
    hour.
    """
    expired_before_ms: int = 0
    """An administrator has expired all cluster snapshots that were created before this time."""
    expired_below: int = 0
    """An administrator has expired all cluster snapshots with a number below this one. Unlike
    ``expired_before_ms``, this limit is not affected by wrong clocks. Release 1.3 leaves it at 0.
    """

    def has_given_up(self, number: int, wall_ms: int) -> bool:
        """Return whether an administrator has expired the cluster snapshot with this number and timestamp."""
        return number < self.expired_below if self.expired_below else wall_ms < self.expired_before_ms

    @property
    def mark_kept_ms(self) -> int:
        """How long a restore point's name lasts if the user does not choose a duration."""
        return max(self.keep_ms, MARK_KEPT_MS)


class Mark(NamedTuple):
    """A name for a cut (cluster snapshot), which keeps that cut until ``expires_ms``."""

    name: str
    cut: int
    expires_ms: int

    @property
    def object_name(self) -> str:
        return f"{POINTS}/{self.name}@{self.cut}@{self.expires_ms}"


def is_name(text: str) -> bool:
    """Return whether a string is a valid name for a restore point. Numbers and times are never valid
    names.
    """
    return _NAME.fullmatch(text) is not None and text.lower() not in _TIME_WORDS


def check_name(name: object) -> None:
    """Raise ConfigError unless a user may give this name to a restore point."""
    if not isinstance(name, str) or not is_name(name):
        raise ConfigError(
            f"the name of a point must begin with a letter, have at most {NAME_CHARS_MAX} of the characters "
            f"a-z A-Z 0-9 . _ - and not be a time such as 'today', got {str(name)[:200]!r}"
        )
    if re.fullmatch(f"{BEFORE_RESTORE}(-[0-9]+)?", name):
        raise ConfigError(
            f"the name {name!r} is reserved for restores of the whole cluster: choose another one"
        )


async def read_policy(bucket: Bucket) -> Policy:
    """Return the policy that says how long the archive keeps restore points, or the default if none is set.

    Raises:
        DamagedData, ArchiveUnavailable, ArchiveRefused: The policy could not be read.
    """
    try:
        return decode_checked_as(Policy, _MAGIC, _VERSION, await bucket.read(POLICY), POLICY)
    except FileNotFoundError:
        return Policy()
    except DamagedData as error:
        raise DamagedData(
            f"{bucket.url}/{POLICY} is damaged, so all points are kept until you run "
            f"{shell_command('raftlog archive keep DURATION', cluster=UNKNOWN_CLUSTER)} again",
            path=POLICY,
            position=0,
        ) from error


async def read_policy_or_default(bucket: Bucket) -> Policy:
    """Return the archive's retention policy for restore points, or the default policy if the stored one is
    damaged.

    The fallback exists because a damaged policy must not prevent a restore. Never use the result to decide
    what to delete.
    """
    try:
        return await read_policy(bucket)
    except DamagedData:
        return Policy()


async def write_policy(bucket: Bucket, policy: Policy) -> None:
    """Store a new policy that says how long the archive keeps its restore points."""
    await bucket.put(POLICY, encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(policy)))


async def read_marks(bucket: Bucket) -> list[Mark]:
    """Return all marks (names of restore points), sorted.

    A name can appear twice, if an update of its mark was interrupted before the old mark was removed.
    """
    marks = []
    async for page in bucket.list(POINTS):
        for item in page:
            if match := _MARK.fullmatch(item.name):
                name, cut, expires_ms = match.groups()
                marks.append(Mark(name, int(cut), int(expires_ms)))
    return sorted(marks)


async def write_mark(bucket: Bucket, mark: Mark) -> None:
    """Store a name for a restore point. The caller must make sure that the point is not being removed."""
    await bucket.put(mark.object_name, b"")


async def write_mark_for(bucket: Bucket, name: str, cut: int, now_ms: int, keep_ms: int) -> Mark:
    """Store a mark (a name for a restore point) that expires after ``keep_ms``, and return the mark.

    If the object store's clock disagrees with ``now_ms``, the expiry is computed from the store's clock.
    """
    mark = Mark(name, cut, now_ms + keep_ms)
    await write_mark(bucket, mark)

    stored = {item.name: item.modified_ms async for page in bucket.list(POINTS) for item in page}
    store_ms = stored.get(mark.object_name, now_ms)
    if clocks_agree(now_ms, store_ms):
        return mark
    corrected = Mark(name, cut, store_ms + keep_ms)
    await write_mark(bucket, corrected)
    await remove_marks(bucket, [mark])
    return corrected


async def remove_marks(bucket: Bucket, marks: Iterable[Mark]) -> None:
    """Remove these names of restore points. The metadata leader later deletes the points themselves, unless
    there is another reason to keep them.
    """
    if names := [mark.object_name for mark in marks]:
        await bucket.remove(names)
