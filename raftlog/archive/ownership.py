"""Decides which cluster owns an archive, based on its newest cut (cluster snapshot), when a cluster starts or
stops.

============ ======================= ================================================================
the disks    the newest cut          what a start does
============ ======================= ================================================================
have data    none, or this cluster's continues from the disks, unless they are old copies (see below)
have data    another cluster's       raises ArchiveTaken, because the topics were continued elsewhere
are empty    none                    bootstraps a new cluster
are empty    a clean stop            restores from that cut
are empty    any other               waits for further cuts, and restores if none appear
============ ======================= ================================================================

The check for old copies is in :mod:`raftlog.broker.recovery.from_archive.older_disks`.

A cluster claims the archive by creating the next cut. If two clusters try, only one succeeds. If the previous
cluster is still alive, it fails to create its own next cut, and so learns that it has been taken over.
"""

import asyncio
from collections.abc import Callable, Sequence
from secrets import token_bytes, token_hex
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import (
    CLEAN_STOP,
    CUTS,
    FIRST_CUT_S,
    RUNNING,
    TAKEOVER,
    Cut,
    Tail,
    create_cut,
    cut_name,
    newest_readable_cut,
    read_cut,
)
from raftlog.archive.open_bucket import NO_ARCHIVE
from raftlog.archive.store_check import FOLDER
from raftlog.errors import ArchiveInUse, ArchiveTaken, ArchiveUnavailable, DamagedData, DataNotNew
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

OVERDUE_AFTER_S: Final = 20
"""A cluster is considered dead when its next cut (cluster snapshot) is this many seconds overdue."""
_POLL_INTERVAL_S: Final = 5.0
_CREATE_ATTEMPTS_MAX: Final = 5
_CREATE_BACKOFFS_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)
"""The delays between attempts to create a cut while the store fails temporarily."""
_CREATE_RETRY_FOR_S: Final = 30.0
"""No further attempt begins after this time. It matters if the attempts time out instead of failing fast."""


async def find_cut(
    bucket: Bucket,
    cluster_id: str,
    *,
    has_data: bool,
    take_over: bool,
    on_wait: Callable[[], None] = lambda: None,
) -> Cut | None:
    """Return the cut (cluster snapshot) that a starting cluster should restore from, or None if it should
    start from its own disks.

    Confirming that the previous cluster has stopped creating cuts may take a minute or two.

    Args:
        bucket: The cluster's folder in the archive.
        cluster_id: The id of the cluster on the disks, or of the new cluster if they are empty.
        has_data: True if the disks contain data.
        take_over: The user confirms that no other cluster uses the archive any more.
        on_wait: Called when this function starts waiting for further cuts.

    Raises:
        ArchiveTaken: The disks have data, but the archive now belongs to another cluster.
        ArchiveInUse: Another cluster is using the archive.
        ArchiveUnavailable, ArchiveRefused, DamagedData: The archive could not be read.
    """
    cut = await newest_readable_cut(bucket, cluster_id)
    # There is nothing to restore if the archive is empty. A cluster with data starts from its own disks if it
    # owns the archive, or if the user has told it to take the archive over.
    if cut is None or (has_data and (take_over or cut.cluster_id == cluster_id)):
        return None
    if has_data:
        raise ArchiveTaken(
            f"the archive {bucket.url} belongs to cluster {cut.cluster_id} ({cut.time}), not to the "
            "cluster on these disks",
            cluster_id=cut.cluster_id,
            hint="use another folder; if that cluster is gone, continue with these disks by running "
            f"{shell_command('raftlog start --take-over', cluster=UNKNOWN_CLUSTER)}",
        )

    if not take_over:
        # Fail if the cluster has moved on to another archive, which makes this one outdated.
        check_not_abandoned(bucket, cut)
    # The previous cluster did not stop cleanly, so it may still be running.
    if cut.kind != CLEAN_STOP and cut.cluster_id != cluster_id and not take_over:
        on_wait()
        cut = await _wait_for_cluster_to_stop(bucket, cut)

    _check_has_data(bucket, cut)
    return cut


def _check_has_data(bucket: Bucket, cut: Cut) -> None:
    """Raise unless there is something to restore from this cut."""
    # A cut without archived log files (tails) has no data. ``missing`` then says whether damage is the
    # reason.
    if not cut.tails and cut.missing:
        raise DamagedData(
            f"cannot restore from the archive {bucket.url}: {cut.missing[-1]}", path=bucket.url, position=0
        )
    if not cut.tails:
        raise ArchiveInUse(
            f"cluster {cut.cluster_id} has used the archive {bucket.url} but never saved anything there, "
            "so there is nothing to restore",
            hint="start that cluster from its disks, or use another folder",
        )


def check_not_abandoned(bucket: Bucket, newest: Cut) -> None:
    """Raise ArchiveInUse if the newest cut says that its cluster has moved on to another archive."""
    if not newest.moved_to:
        return

    where = "no archive" if newest.moved_to == NO_ARCHIVE else f"the archive {newest.moved_to}"
    alternative = "" if newest.moved_to == NO_ARCHIVE else "restore from that archive instead, or "
    raise ArchiveInUse(
        f"cannot restore from {bucket.url}: cluster {newest.cluster_id} stopped using this archive "
        f"({newest.time}), and continued with {where}",
        hint=f"{alternative}pass take_over=True (--take-over) to restore what it had archived until then",
    )


def taken(bucket: Bucket, cluster_id: str, more: str = "") -> ArchiveTaken:
    """Return the error which reports that cluster ``cluster_id`` has taken over the archive."""
    return ArchiveTaken(
        f"cluster {cluster_id} has taken over the archive {bucket.url}{more}", cluster_id=cluster_id
    )


async def _wait_for_cluster_to_stop(bucket: Bucket, cut: Cut) -> Cut:
    """Wait until the previous cluster's next cut (snapshot) is overdue, and return its newest cut.

    Raises:
        ArchiveInUse: New cuts keep appearing, or the newest one does not say when the next is due.
    """
    in_use = ArchiveInUse(
        f"cluster {cut.cluster_id} uses the archive {bucket.url} ({cut.time}), and was not shut down",
        hint="if that cluster is gone, pass take_over=True (--take-over) to restore from the archive",
    )
    # ``next_s`` is the time within which the cluster has promised its next cut, or 0 if it made no promise.
    if not cut.next_s:
        raise in_use

    new_cuts = 0
    while True:
        until_overdue_s = cut.next_s + OVERDUE_AFTER_S - await _age_s(bucket, cut)
        if until_overdue_s <= 0:
            return cut
        await asyncio.sleep(min(until_overdue_s, _POLL_INTERVAL_S))

        newest = await newest_readable_cut(bucket, cut.cluster_id) or cut
        if newest.kind == CLEAN_STOP:
            return newest
        if newest.number != cut.number:
            new_cuts += 1
        # A single new cut (cluster snapshot) does not prove that the previous cluster is alive: the upload
        # may have been in flight when that cluster died.
        if new_cuts > 1 or newest.cluster_id != cut.cluster_id:
            raise in_use
        cut = newest


async def _age_s(bucket: Bucket, cut: Cut) -> float:
    """Return how many seconds ago the cut (cluster snapshot) was created, by the store's clock."""
    # The store reveals its clock only in the time of an object, so write one.
    name = f"{FOLDER}/{token_hex(8)}"
    await bucket.put(name, b"what time is it?")
    now_ms = max([item.modified_ms async for part in bucket.list(FOLDER) for item in part], default=0)
    await bucket.remove([name])

    later = [item async for part in bucket.list(CUTS, cut_name(cut.number - 1)) for item in part]
    return (now_ms - min(later).modified_ms) / 1000 if later else 0.0


async def check_archive_unused(bucket: Bucket, cluster_id: str) -> None:
    """Check that no other cluster has used the archive.

    Raises:
        DataNotNew: Another cluster has used it.
        ArchiveUnavailable, ArchiveRefused, DamagedData: The archive could not be read.
    """
    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is not None and cut.cluster_id != cluster_id:
        raise DataNotNew(
            f"the archive {bucket.url} already has data of cluster {cut.cluster_id}",
            hint="use another folder",
        )


async def check_owner(bucket: Bucket, cluster_id: str, known: int = 0) -> int:
    """Check that no other cluster has taken over the archive. Return the number of the newest cluster
    snapshot in the archive.

    Args:
        known: The result of an earlier call, which makes this one cheaper.

    Raises:
        ArchiveTaken: Another cluster has taken it over.
        ArchiveUnavailable, ArchiveRefused, DamagedData: The archive could not be read.
    """
    cut = await newest_readable_cut(bucket, cluster_id, known)
    if cut is not None and cut.cluster_id != cluster_id:
        raise taken(bucket, cut.cluster_id)
    return 0 if cut is None else cut.number


async def take(
    bucket: Bucket, cluster_id: str, begun_from: Cut | None, now_ms: int, *, take_over: bool = False
) -> Cut | None:
    """Claim the archive for this cluster by creating a *takeover cut*, a cluster snapshot that names the new
    owner.

    Nothing is written if the newest cut already shows this cluster as running.

    Args:
        begun_from: The cut that :func:`find_cut` returned, or a replacement for it.
        now_ms: The current wall-clock time.
        take_over: Claim the archive even if another cluster owns it or is still creating cuts.

    Returns:
        The takeover cut, from which the cluster must restore. If the previous cluster created another cut in
        the meantime, the takeover has the data of that cut. The result is None if ``begun_from`` is None.

    Raises:
        ArchiveInUse: Another cluster claimed the archive first.
    """
    # ``begun_from`` is None if the cluster starts from its own disks, and restores nothing. It must then
    # already own the archive, unless the user has asked to take it over.
    if begun_from is None and not take_over:
        await check_owner(bucket, cluster_id)
    newest = begun_from or await newest_readable_cut(bucket, cluster_id)
    # The cluster starts from its own disks, so what the previous cut says about lost data does not apply to
    # it.
    if newest is not None and begun_from is None:
        newest = msgspec.structs.replace(newest, missing=(), ends=None)

    # Create the cut with the next number. Once that succeeds, ``newest`` is this cluster's own cut, which
    # ends the loop.
    while not _shows_cluster_running(newest, cluster_id):
        previous = newest or Cut(
            number=0, token=b"", cluster_id=cluster_id, level=1, kind=TAKEOVER, wall_ms=0, tails=()
        )
        cut = build_takeover_cut(previous, cluster_id, now_ms)
        competing = await try_create_cut(bucket, cut)
        if competing is not None:
            # Another cluster has taken the number first. Try the next number only if that is a routine cut of
            # the previous owner, which is still running, and the user has asked to take over regardless.
            is_from_previous_owner = newest is not None and competing.cluster_id == newest.cluster_id
            if not (take_over and competing.kind == RUNNING and is_from_previous_owner):
                raise ArchiveInUse(
                    f"cannot claim the archive {bucket.url}, because cluster {competing.cluster_id} "
                    "is using it"
                )
        newest = competing or cut
    return None if begun_from is None else newest


def _shows_cluster_running(cut: Cut | None, cluster_id: str) -> bool:
    """Return whether this is a cut of the given cluster that has neither stopped nor left the archive."""
    return cut is not None and cut.kind != CLEAN_STOP and cut.cluster_id == cluster_id and not cut.moved_to


def build_takeover_cut(previous: Cut, cluster_id: str, now_ms: int) -> Cut:
    """Build the cut (cluster snapshot) with which the cluster ``cluster_id`` takes over the archive.

    The new cut follows ``previous``, and lists the same data.
    """
    # Reset the fields that describe only the earlier cut. A takeover begins a new era (a series of cuts), and
    # ``contents_ms`` keeps the time at which the data was captured.
    return msgspec.structs.replace(
        previous,
        number=previous.number + 1,
        token=token_bytes(16),
        cluster_id=cluster_id,
        kind=TAKEOVER,
        wall_ms=now_ms,
        next_s=FIRST_CUT_S,
        follows_stop=previous.kind == CLEAN_STOP,
        moved_to="",
        abandons_stop=False,
        precedes=(),
        closed=(),
        era=previous.number + 1,
        contents_ms=previous.contents_ms or previous.wall_ms,
    )


async def record_archive_move(bucket: Bucket, cluster_id: str, moved_to: str, now_ms: int) -> None:
    """Record the cluster's new archive location in the old archive, so that no cluster is restored from the
    old one by mistake. Does nothing if the old archive does not belong to this cluster, or already names
    that location.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    for _ in range(_CREATE_ATTEMPTS_MAX):
        newest = await newest_readable_cut(bucket, cluster_id)
        if newest is None or newest.cluster_id != cluster_id or newest.moved_to == moved_to:
            return
        last = msgspec.structs.replace(
            build_takeover_cut(newest, cluster_id, now_ms), moved_to=moved_to, follows_stop=False, ends=None
        )
        if await try_create_cut(bucket, last) is None:
            # The cut (cluster snapshot) was created. Had its number been in use, the loop would try the next
            # one.
            return
    raise ArchiveUnavailable(
        f"cannot record the archive's new location in {bucket.url}: another writer keeps taking the next "
        "number for a restore point; try again"
    )


async def count_restores(bucket: Bucket, cut: Cut, cluster_id: str) -> int:
    """Return how many clusters have been restored from the data in this cut (cluster snapshot).

    The count includes the cluster ``cluster_id``. Every other cluster in the count was lost before it
    archived anything, so the records that it acknowledged are gone.

    Raises:
        ArchiveUnavailable, ArchiveRefused: A request to the object store failed.
    """
    begun = {cluster_id}
    while cut.kind == TAKEOVER:
        begun.add(cut.cluster_id)
        try:
            cut = await read_cut(bucket, cut_name(cut.number - 1))
        # Stop at a missing or damaged cut (cluster snapshot). No restore is overlooked: a cut that records a
        # takeover is never removed, and ``Cut.gaps`` already counts each damaged cut as a possible restore.
        except FileNotFoundError, DamagedData:
            break
    return len(begun)


async def save(bucket: Bucket, cluster_id: str, level: int, tails: Sequence[Tail], now_ms: int) -> None:
    """Create the final cut (cluster snapshot) of a clean stop.

    Raises:
        ArchiveTaken: Another cluster has taken over the archive in the meantime.
        ArchiveUnavailable: The request failed, but the cut may have been created anyway.
    """
    for _ in range(_CREATE_ATTEMPTS_MAX):
        newest = await newest_readable_cut(bucket, cluster_id)
        if newest is not None and newest.cluster_id != cluster_id:
            raise taken(bucket, newest.cluster_id, " meanwhile")
        number = 1 if newest is None else newest.number + 1
        cut = Cut(number, token_bytes(16), cluster_id, level, CLEAN_STOP, now_ms, tuple(tails))
        if newest is not None:
            cut = msgspec.structs.replace(cut, era=number, abandoned=newest.abandoned, origins=newest.origins)
        if await try_create_cut(bucket, cut) is None:
            # The cut (cluster snapshot) was created. Had its number been in use, the loop would try the next
            # one.
            return
    raise ArchiveUnavailable(
        f"cannot save the final restore point to {bucket.url}: another writer keeps taking the "
        "next restore point number; try again"
    )


async def try_create_cut(bucket: Bucket, cut: Cut) -> Cut | None:
    """Try to create a cut (cluster snapshot), and return the competing cut if its number is already taken.

    Returns:
        None on success, including the case that an earlier attempt had already created this same cut.
        Otherwise the other cut that has this number.

    Raises:
        ArchiveUnavailable: The store kept failing. The cut may have been created anyway.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + _CREATE_RETRY_FOR_S
    backoffs_s = iter(_CREATE_BACKOFFS_S)
    while True:
        try:
            await create_cut(bucket, cut)
            return None
        except FileExistsError:
            existing = await read_cut(bucket, cut_name(cut.number))
            return None if existing.token == cut.token else existing
        except ArchiveUnavailable:
            # A retry is safe even if this attempt took effect, because the token then identifies the cut.
            backoff_s = next(backoffs_s, None)
            if backoff_s is None or loop.time() > deadline_s:
                raise
            await asyncio.sleep(backoff_s)
