"""Decides what happens to the archive when a cluster starts from its own disks.

The outcome depends on the arguments of the start:

- No archive is named, or the cluster's current one is. The cluster records in the archive that it is running.
  If the store is unreachable or the folder is empty, the start requires ``take_over``, because another
  cluster may have been restored from that archive.
- A different archive is named. The start is rejected.
- The archive is to be moved. The cluster claims the new folder, provided that it contains all volume files of
  the old folder or the old folder is gone. Once the brokers are running, ``MoveArchive`` notifies them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import list_cuts
from raftlog.archive.ownership import check_archive_unused, find_cut, take
from raftlog.archive.point_settings import read_policy_or_default, write_policy
from raftlog.archive.volumes import VOLUMES, parse_volume_name
from raftlog.broker.bootstrap.metadata_logs import MetadataLog
from raftlog.errors import ArchiveInUse, ArchiveRefused, ArchiveUnavailable, ConfigError, NeedsUpgrade
from raftlog.state.metadata_commands import MoveArchive
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command
from raftlog.util.visible import shell_word


class Claim(NamedTuple):
    """The result of claiming an archive: what remains to be done once the brokers run, and warnings to
    show.
    """

    move: MoveArchive | None = None
    left: Bucket | None = None
    """The archive folder that the cluster is moving away from, or None if there is none or it is gone."""
    warnings: tuple[str, ...] = ()


class ArchiveClaim:
    """Claims the archive for a cluster that starts from its own disks.

    Args:
        open_folder: Returns the cluster's folder in the archive at a given URL.
        log: The most recent metadata log on the disks, or None if no disk has a readable one.
        take_over: The user confirms that no other cluster uses the archive, and that its contents may be
            given up.
    """

    def __init__(
        self,
        open_folder: Callable[[str], Bucket],
        cluster_id: str,
        log: MetadataLog | None,
        *,
        take_over: bool,
    ) -> None:
        self._open_folder = open_folder
        self._cluster_id = cluster_id
        self._log = log or MetadataLog(0)
        self._take_over = take_over

    async def keep(self, requested_url: str, now_ms: int) -> Claim:
        """Keep using the cluster's archive, or start using ``requested_url`` if the cluster has none yet.

        Args:
            requested_url: The archive URL that the user passed, or an empty string.

        Raises:
            ConfigError: The cluster already has a different archive.
            ArchiveTaken: Another cluster has been restored from the archive.
            ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
        """
        current_url = self._log.archive
        if not (requested_url or current_url):
            return Claim()
        bucket = self._open_folder(current_url or requested_url)
        if requested_url and self._open_folder(requested_url).url != bucket.url:
            raise ConfigError(
                f"cannot start with the archive {requested_url}, because the cluster's archive is "
                f"{current_url}",
                hint=f"to switch to that archive, pass move_archive={requested_url!r} (--move-archive "
                f"{shell_word(requested_url)})",
            )
        try:
            # The folder may be empty only because its file system is not mounted. Do not write there: the new
            # cuts (cluster snapshots) would get lower numbers than those in the real archive.
            if current_url and not await list_cuts(bucket):
                raise ArchiveUnavailable(
                    f"{bucket.url} is empty, but the cluster had its archive there: is the file system "
                    "mounted on this node?"
                )
            await self._claim(bucket, now_ms, take_over=self._take_over)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            if isinstance(error, ArchiveInUse) or not current_url:
                raise
            if self._take_over:
                why = (
                    "nothing is archived, and records that exist only in the archive cannot be read: "
                    f"{error.message}"
                )
                return Claim(warnings=(f"the cluster runs without its archive, so {why}",))
            hint = (
                "pass take_over=True (--take-over) to start from the disks anyway; if the archive is "
                "permanently gone, pass move_archive=URL (--move-archive URL) with another URL, or with "
                "'none'"
            )
            raise type(error)(error.message, hint=hint) from error
        return Claim()

    async def move(self, url: str, now_ms: int) -> Claim:
        """Switch to the archive at ``url``, or stop using an archive if ``url`` is empty.

        Raises:
            NeedsUpgrade: The cluster's feature level is too low for moving an archive.
            ConfigError: The new folder lacks volume files, or some topics require an archive.
            DataNotNew: Another cluster has used the new folder.
            ArchiveUnavailable, ArchiveRefused: A request to the new archive's store failed.
        """
        current_url, level, command = self._log.archive, self._log.level, MoveArchive(url)
        if current_url in ("", url):
            # The archive's contents are gone, so initialise it again.
            if current_url and not await list_cuts(self._open_folder(current_url)):
                await self._claim(self._open_folder(current_url), now_ms, take_over=False)
            return await self.keep(url, now_ms)
        if level < command.needs_level:
            raise NeedsUpgrade(
                f"cannot move the archive: this needs feature level {command.needs_level}, but the "
                f"cluster runs at level {level}",
                level=level,
                needed=command.needs_level,
                hint="start the cluster without moving the archive (with take_over=True or --take-over if "
                f"the archive is gone), and run {shell_command('raftlog upgrade', cluster=UNKNOWN_CLUSTER)} "
                "first",
            )
        if refusal := command.refusal(self._log.archive_flush_topics):
            raise refusal
        new = self._open_folder(url) if url else None
        new_volumes = set[tuple[str, int]]()
        if new is not None:
            await check_archive_unused(new, self._cluster_id)
            new_volumes = await _list_volumes(new)
        old, warning = await self._compare(self._open_folder(current_url), new_volumes, new)
        if new is not None:
            await self._claim(new, now_ms, take_over=False)
        if new is not None and old is not None and (keep_ms := (await read_policy_or_default(old)).keep_ms):
            # The cluster is moving to a new archive, which may be empty instead of being a copy of the old
            # archive. Copy the setting that says how long restore points are kept, so that the move does not
            # reset it.
            await write_policy(new, replace(await read_policy_or_default(new), keep_ms=keep_ms))
        is_elsewhere = old is not None and (new is None or new.url != old.url)
        return Claim(command, old if is_elsewhere else None, (warning,) if warning else ())

    async def _compare(
        self, old: Bucket, new_volumes: set[tuple[str, int]], new: Bucket | None
    ) -> tuple[Bucket | None, str]:
        """Check that the new archive folder has all volume files of the old one.

        Args:
            new_volumes: (name, size) of each volume file in the new folder.

        Returns:
            The old folder (None if it is empty or unreachable), and a warning for the user (empty if there is
            none).
        """
        lost = "records that existed only there cannot be read, unless the new archive is a copy of it"
        try:
            if not await list_cuts(old):
                return None, f"{old.url} is empty: {lost}"
            lacking = len(await _list_volumes(old) - new_volumes)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            return None, f"{error.message}: {lost}"
        if not lacking:
            return old, ""
        what = f"{old.url} has {lacking:,} volume{'s' * (lacking > 1)} of records"
        what += "" if new is None else f" that {new.url} lacks"
        if self._take_over:
            return old, f"{what}: records in them that are not on any broker's disk can no longer be read"
        copy = "" if new is None else "copy the folder first; "
        hint = f"{copy}take_over=True (--take-over) gives up the records that are not on any broker's disk"
        raise ConfigError(what, hint=hint)

    async def _claim(self, bucket: Bucket, now_ms: int, *, take_over: bool) -> None:
        await find_cut(bucket, self._cluster_id, has_data=True, take_over=take_over)
        await take(bucket, self._cluster_id, None, now_ms, take_over=take_over)


async def _list_volumes(bucket: Bucket) -> set[tuple[str, int]]:
    """Return (name, size) of every volume file in the archive folder."""
    return {
        (each.name, each.size)
        async for part in bucket.list(VOLUMES)
        for each in part
        if parse_volume_name(each.name) is not None
    }
