"""Decides what happens to the archive when a cluster starts from its own disks.

The outcome depends on the arguments of the start:

- No archive is named, or the cluster's current one is. The cluster records in the archive that it is running.
  If the store is unreachable or the folder is empty, the start requires ``take_over``, because another
  cluster may have been restored from that archive.
- A different archive is named. The start is rejected.
- The archive is to be moved. The cluster claims the new folder, provided that it contains all records and
  restore points of the old folder, or the old folder is gone. Once the brokers are running, ``MoveArchive``
  notifies them, and then the old folder is marked as abandoned. Repeating the move makes up for a missing
  mark. The mark cannot come first: the brokers write to the old folder until the move is committed, which
  would supersede it, and a move that then failed would make the disks look like old copies.

If the archive proves that a majority of the disks are old copies, the start requires ``take_over``.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import CUTS, TAILS, Cut, list_cuts
from raftlog.archive.log_salvage import SPARE
from raftlog.archive.open_bucket import NO_ARCHIVE
from raftlog.archive.ownership import check_archive_unused, find_cut, take
from raftlog.archive.point_settings import POINTS, read_policy_or_default, write_policy
from raftlog.archive.volumes import VOLUMES, parse_volume_name
from raftlog.broker.bootstrap.metadata_logs import MetadataLog, newest
from raftlog.broker.recovery.from_archive.older_disks import Comparison, compare_with_archive
from raftlog.errors import ArchiveInUse, ArchiveRefused, ArchiveUnavailable, ConfigError, DataDirError
from raftlog.state.metadata_commands import MoveArchive
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

_POINT_FOLDERS: Final = (CUTS, TAILS, POINTS, SPARE.partition("/")[0])
"""The folders with everything that restore points need, apart from volumes."""


class _Files(NamedTuple):
    """The name and size of each file in an archive folder that a copy of it must have."""

    volumes: set[tuple[str, int]]
    restore_point_files: set[tuple[str, int]]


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
        logs: The metadata log of each disk.
        take_over: The user confirms that no other cluster uses the archive, and that its contents may be
            given up.
        cluster_name: The name to use in suggested commands.
    """

    def __init__(
        self,
        open_folder: Callable[[str], Bucket],
        cluster_id: str,
        logs: Collection[MetadataLog],
        *,
        take_over: bool,
        cluster_name: str = UNKNOWN_CLUSTER,
    ) -> None:
        self._open_folder = open_folder
        self._cluster_id = cluster_id
        self._cluster_name = cluster_name
        self._logs = logs
        self._log = newest(logs) or MetadataLog(0)
        self._take_over = take_over

    async def keep(self, requested_url: str, now_ms: int) -> Claim:
        """Keep using the cluster's archive, or start using ``requested_url`` if the cluster has none yet.

        Args:
            requested_url: The archive URL that the user passed, or an empty string.

        Raises:
            ConfigError: The cluster already has a different archive.
            ArchiveTaken: Another cluster has been restored from the archive.
            DataDirError: The disks are older than the archive.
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
                hint=f"put {current_url} into your options; only to switch to the other archive, run "
                f"{self._start_command(move_archive=requested_url)}",
            )

        try:
            # The folder may be empty only because its file system is not mounted. Do not write there: the new
            # cuts (cluster snapshots) would get lower numbers than those in the real archive.
            if current_url and not await list_cuts(bucket):
                raise ArchiveUnavailable(
                    f"{bucket.url} is empty, but the cluster had its archive there: is the file system "
                    "mounted on this node?"
                )
            warnings = await self._check_disks_are_current(bucket)
            await self._claim(bucket, now_ms, take_over=self._take_over)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            # The cluster may start without its archive only if it already had that archive, and no other
            # cluster is known to use it.
            if isinstance(error, ArchiveInUse) or not current_url:
                raise
            return self._start_without_archive(error)
        return Claim(warnings=warnings)

    def _start_without_archive(self, error: ArchiveUnavailable | ArchiveRefused) -> Claim:
        """Allow the start with a warning if the user has passed ``take_over``, and otherwise raise
        ``error`` with a hint.
        """
        if self._take_over:
            why = (
                "nothing is archived, and records that exist only in the archive cannot be read: "
                f"{error.message}"
            )
            return Claim(warnings=(f"the cluster runs without its archive, so {why}",))
        hint = (
            f"{self._start_command(take_over=True)} starts from the disks anyway; if the archive is "
            f"permanently gone, run {self._start_command(move_archive='URL')} with another URL, or "
            "with 'none'"
        )
        raise type(error)(error.message, hint=hint) from error

    async def move(self, url: str, now_ms: int) -> Claim:
        """Switch to the archive at ``url``, or stop using an archive if ``url`` is empty.

        Raises:
            ConfigError: The new folder lacks files, or some topics require an archive.
            DataDirError: The disks are older than the archive.
            DataNotNew: Another cluster has used the new folder.
            ArchiveUnavailable, ArchiveRefused: A request to the new archive's store failed.
        """
        current_url = self._log.archive
        command = MoveArchive(url)
        # There is nothing to move, because the cluster has no archive yet or already uses this one. In the
        # second case, the user may be repeating a move that was interrupted.
        if current_url in ("", url):
            return await self._stay(current_url, url, now_ms)

        if refusal := command.refusal(self._log.archive_flush_topics):
            raise refusal

        new = self._open_folder(url) if url else None
        new_files = _Files(set(), set())
        warnings: tuple[str, ...] = ()
        if new is not None:
            await check_archive_unused(new, self._cluster_id)
            new_files = await _list_files(new)
            warnings = await self._check_disks_are_current(new)
        # ``old`` is the current folder, or None if that is empty or unreachable.
        old, warning = await self._check_copy_is_complete(self._open_folder(current_url), new_files, new)

        if new is not None:
            await self._claim(new, now_ms, take_over=False)
        if new is not None and old is not None:
            await _copy_retention_of_points(old, new)

        # Two URLs can name the same folder, which must not be marked as abandoned then. ``left`` is the
        # folder that the cluster leaves, which the caller marks once ``move`` has been committed.
        is_elsewhere = old is not None and (new is None or new.url != old.url)
        if warning:
            warnings = (*warnings, warning)
        return Claim(move=command, left=old if is_elsewhere else None, warnings=warnings)

    async def _stay(self, current_url: str, url: str, now_ms: int) -> Claim:
        """Handle a move to the cluster's first archive, or to the one that it already uses."""
        # If the archive's contents are gone, initialise it again.
        if current_url and not await list_cuts(self._open_folder(current_url)):
            await self._claim(self._open_folder(current_url), now_ms, take_over=False)
        claim = await self.keep(url, now_ms)
        # For a repeated move, the caller commits the move again and marks the previous folder as left,
        # because the interruption may have prevented either step.
        return self._with_repeated_move(claim) if current_url == url else claim

    def _with_repeated_move(self, claim: Claim) -> Claim:
        """Add the last steps of the move that the disks already record, in case it was interrupted."""
        url = self._log.archive
        previous_url = self._log.previous_archive
        if not previous_url:
            return claim

        old = self._open_folder(previous_url)
        is_elsewhere = not url or self._open_folder(url).url != old.url
        # The entry on the disks may never have been committed, and an election could still discard it. Commit
        # the move again, so that the folder is not marked while the cluster uses it.
        return claim._replace(move=MoveArchive(url), left=old if is_elsewhere else None)

    async def _check_disks_are_current(self, bucket: Bucket) -> tuple[str, ...]:
        """Check that the disks are not older than the archive. With ``take_over``, only return a warning.

        Raises:
            DataDirError: The disks are older.
        """
        comparison = await compare_with_archive(bucket, self._cluster_id, self._logs)
        warnings = _warn_of_cold_files(bucket, comparison.cold_files)
        cut = comparison.newer_cut
        if cut is None:
            return warnings

        if comparison.behind:
            what = (
                f"the disks of brokers {_listed(comparison.behind)} are older than the archive {bucket.url}, "
                f"so at least one of them is an old copy: {_describe_newer(cut)}"
            )
            outcome = "they could outvote the newer disks, and the cluster may lose the newer data"
            danger = outcome
        else:
            what = (
                f"the brokers' disks are older than the archive {bucket.url}, so they are probably old "
                f"copies: {_describe_newer(cut)}"
            )
            outcome = "the cluster continues without the newer data"
            danger = "starting on them would lose the newer data"

        if self._take_over:
            return (*warnings, f"{what}; {outcome}")
        raise DataDirError(
            f"{what}; {danger}",
            hint=f"{_how_to_keep_newer_data(cut, comparison, self._cluster_name)}; to give up the newer data "
            f"instead, run {self._start_command(take_over=True)}",
        )

    async def _check_copy_is_complete(
        self, old: Bucket, new_files: _Files, new: Bucket | None
    ) -> tuple[Bucket | None, str]:
        """Check that the new archive folder has all records and restore points of the old one.

        Only the files that the old folder still has are compared, so that a damaged archive can be moved.

        Returns:
            The old folder (None if it is empty or unreachable), and a warning for the user (empty if there is
            none).
        """
        consequence = "records that existed only there cannot be read, unless the new archive is a copy of it"
        try:
            if not await list_cuts(old):
                return None, f"{old.url} is empty: {consequence}"
            old_files = await _list_files(old)
        except (ArchiveUnavailable, ArchiveRefused) as error:
            return None, f"{error.message}: {consequence}"

        lacking = []
        losses = []
        if missing_volumes := old_files.volumes - new_files.volumes:
            lacking.append(f"{len(missing_volumes):,} volume{'s' * (len(missing_volumes) > 1)} of records")
            losses.append("the records that are not on any broker's disk")
        # A cluster that stops archiving has no use for restore points, and no copy that could be incomplete.
        if new is not None and (
            missing_point_files := old_files.restore_point_files - new_files.restore_point_files
        ):
            example, _ = min(missing_point_files)
            count = len(missing_point_files)
            lacking.append(f"{count:,} file{'s' * (count > 1)} of restore points ({example})")
            losses.append("the restore points that need those files")
        if not lacking:
            return old, ""

        what = f"{old.url} has {' and '.join(lacking)}"
        if new is not None:
            what += f" that {new.url} lacks"
        if self._take_over:
            return old, f"{what}: {' and '.join(losses)} can no longer be read"
        copy = "" if new is None else "copy the folder first; "
        raise ConfigError(what, hint=f"{copy}take_over=True (--take-over) gives up {' and '.join(losses)}")

    async def _claim(self, bucket: Bucket, now_ms: int, *, take_over: bool) -> None:
        await find_cut(bucket, self._cluster_id, has_data=True, take_over=take_over)
        await take(bucket, self._cluster_id, None, now_ms, take_over=take_over)

    def _start_command(self, **options: object) -> str:
        """Format the whole command for a hint, because ``raftlog archive restore`` shows these hints too."""
        return shell_command("raftlog start", cluster=self._cluster_name, **options)


async def _copy_retention_of_points(old: Bucket, new: Bucket) -> None:
    """Copy the setting that says how long restore points are kept.

    The new archive may be empty instead of being a copy of the old one, and the move would then reset it.
    """
    keep_ms = (await read_policy_or_default(old)).keep_ms
    if keep_ms:
        await write_policy(new, replace(await read_policy_or_default(new), keep_ms=keep_ms))


async def _list_files(bucket: Bucket) -> _Files:
    """List the files that a copy of the archive folder must have."""
    volumes = {
        (item.name, item.size)
        async for page in bucket.list(VOLUMES)
        for item in page
        if parse_volume_name(item.name) is not None
    }

    of_points = set()
    for folder in _POINT_FOLDERS:
        of_points |= {(item.name, item.size) async for page in bucket.list(folder) for item in page}
    return _Files(volumes, of_points)


def _describe_newer(cut: Cut) -> str:
    if cut.moved_to:
        return f"the cluster has stopped using that archive since they were copied ({cut.time})"
    return f"its restore point {cut.number} of {cut.time} has data that they lack"


def _listed(items: Iterable[object]) -> str:
    return " and ".join(map(str, items))


def _warn_of_cold_files(bucket: Bucket, names: Sequence[str]) -> tuple[str, ...]:
    if not names:
        return ()
    others = f" and {len(names) - 1:,} more" if len(names) > 1 else ""
    return (
        f"the check for old copies of the disks has skipped the archived file "
        f"{bucket.url}/{names[0]}{others}, which a life-cycle rule has moved to a cold tier: disable the "
        "rule, and restore the objects that it moved",
    )


def _how_to_keep_newer_data(cut: Cut, comparison: Comparison, cluster_name: str) -> str:
    """Return the advice for continuing with the newer data instead of the old disks'."""
    if comparison.to_leave_out:
        folders = _listed(f"broker-{broker_id}" for broker_id in comparison.to_leave_out)
        return (
            f"to keep the data of the newer disks, move {folders} out of the data directory, without "
            "deleting anything, and start again; the other brokers then catch up from the newer disks"
        )
    if cut.moved_to == NO_ARCHIVE:
        return "bring back the newer disks"

    point = "now" if cut.moved_to else cut.number
    restore = shell_command(
        "raftlog archive restore", archive=cut.moved_to or None, to=point, cluster=cluster_name
    )
    return f"bring back the newer disks, or restore the cluster with {restore}"
