"""What becomes of its archive when a cluster starts from its own disks.

=============================== =========================================================================
the start                       what happens
=============================== =========================================================================
names none, or the cluster's    it says there that it runs. If the store is away or the folder is empty,
                                only ``take_over`` starts it: another cluster may have gone on from there
names another one               it is refused
moves it                        the new folder is taken, if it has the volumes of the old one or that is
                                gone. When brokers run, ``MoveArchive`` tells them
=============================== =========================================================================
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import list_cuts
from raftlog.archive.ownership import check_new, find_cut, take
from raftlog.archive.volumes import VOLUMES, parse_volume_name
from raftlog.broker.bootstrap.metadata_logs import MetadataLog
from raftlog.errors import ArchiveInUse, ArchiveRefused, ArchiveUnavailable, ConfigError, NeedsUpgrade
from raftlog.state.metadata_commands import MoveArchive
from raftlog.telemetry.visible import shell_word


class Claim(NamedTuple):
    """What is left to do when brokers run, and to say."""

    move: MoveArchive | None = None
    left: Bucket | None = None
    """The folder from which the cluster moves, if it is there."""
    warnings: tuple[str, ...] = ()


class ArchiveClaim:
    """Args:
    open_folder: returns the cluster's folder in the archive at a URL.
    log: the newest that the disks have of the metadata; None: none can be read.
    take_over: the user says that no other cluster uses the archive, and that nothing there is needed.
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

    async def keep(self, named: str, now_ms: int) -> Claim:
        """Go on with the cluster's archive, or begin with the one that is named; empty: none is.

        Raises:
            ConfigError: the cluster has another one.
            ArchiveTaken: another cluster has gone on from there.
            ArchiveUnavailable, ArchiveRefused: the store.
        """
        had = self._log.archive
        if not (named or had):
            return Claim()
        bucket = self._open_folder(had or named)
        if named and self._open_folder(named).url != bucket.url:
            raise ConfigError(
                f"the cluster has its archive in {had}, and not in {named}",
                hint=f"move_archive={named!r} (--move-archive {shell_word(named)}) goes on there",
            )
        try:
            # Cuts below a mount point would have lower numbers than those that are there once it is mounted.
            if had and not await list_cuts(bucket):
                raise ArchiveUnavailable(
                    f"{bucket.url} is empty, but the cluster had its archive there: is the file system "
                    "mounted on this node?"
                )
            await self._take(bucket, now_ms, take_over=self._take_over)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            if isinstance(error, ArchiveInUse) or not had:
                raise
            if self._take_over:
                why = f"nothing is saved, and what only the archive has cannot be read: {error.message}"
                return Claim(warnings=(f"it runs without its archive, so {why}",))
            hint = (
                "take_over=True (--take-over) starts from the disks all the same; if the archive is gone for "
                "good, move_archive=URL (--move-archive URL) names another one, or 'none'"
            )
            raise type(error)(error.message, hint=hint) from error
        return Claim()

    async def move(self, url: str, now_ms: int) -> Claim:
        """Go on with the archive at this URL; empty: without one.

        Raises:
            NeedsUpgrade: brokers may not know how.
            ConfigError: the new folder lacks volumes, or topics need an archive.
            DataNotNew: another cluster has used the new folder.
            ArchiveUnavailable, ArchiveRefused: its store.
        """
        had, level, command = self._log.archive, self._log.level, MoveArchive(url)
        if had in ("", url):
            if had and not await list_cuts(self._open_folder(had)):  # it is gone, and begins anew
                await self._take(self._open_folder(had), now_ms, take_over=False)
            return await self.keep(url, now_ms)
        if level < command.needs_level:
            raise NeedsUpgrade(
                f"moving an archive needs feature level {command.needs_level}; the cluster runs at {level}",
                level=level,
                needed=command.needs_level,
                hint="start it as it is, with take_over=True (--take-over) if the archive is gone, and run "
                "`raftlog upgrade` first",
            )
        if refusal := command.refusal(self._log.saved_topics):
            raise refusal
        new = self._open_folder(url) if url else None
        there = set[tuple[str, int]]()
        if new is not None:
            await check_new(new, self._cluster_id)
            there = await _list_volumes(new)
        old, warning = await self._compare(self._open_folder(had), there, new)
        if new is not None:
            await self._take(new, now_ms, take_over=False)
        is_elsewhere = old is not None and (new is None or new.url != old.url)
        return Claim(command, old if is_elsewhere else None, (warning,) if warning else ())

    async def _compare(
        self, old: Bucket, there: set[tuple[str, int]], new: Bucket | None
    ) -> tuple[Bucket | None, str]:
        """The old folder if it is there, and what the user has to know.

        Args:
            there: the volumes in the new one.
        """
        lost = "records that only it had cannot be read, unless the new archive is a copy"
        try:
            if not await list_cuts(old):
                return None, f"{old.url} is empty: {lost}"
            lacking = len(await _list_volumes(old) - there)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            return None, f"{error.message}: {lost}"
        if not lacking:
            return old, ""
        what = f"{old.url} has {lacking:,} volume{'s' * (lacking > 1)} of records"
        what += "" if new is None else f" that {new.url} lacks"
        if self._take_over:
            return old, f"{what}: those that no disk has cannot be read any more"
        copy = "" if new is None else "copy the folder first; "
        hint = f"{copy}take_over=True (--take-over) gives up those that no disk has"
        raise ConfigError(what, hint=hint)

    async def _take(self, bucket: Bucket, now_ms: int, *, take_over: bool) -> None:
        await find_cut(bucket, self._cluster_id, has_data=True, take_over=take_over)
        await take(bucket, self._cluster_id, None, now_ms, take_over=take_over)


async def _list_volumes(bucket: Bucket) -> set[tuple[str, int]]:
    """(name, size) of all."""
    return {
        (each.name, each.size)
        async for part in bucket.list(VOLUMES)
        for each in part
        if parse_volume_name(each.name) is not None
    }
