"""Who may go on from an archive: what to do with its newest cut when a cluster starts and stops.

==================== ====================== ==============================================================
on the disks         the newest cut         what a start does
==================== ====================== ==============================================================
data                 none, or this cluster's goes on with the disks, which have more
data                 another cluster's      refuses with ArchiveTaken: topics went on elsewhere
nothing              none                   founds a cluster
nothing              a clean stop           goes on from it
nothing              any other              waits whether further ones come; if none do, goes on from it
==================== ====================== ==============================================================

Whoever goes on creates the next cut. Of two who try, one can, and a cluster that lives after all cannot
create its next one: so it notices that it was taken over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from secrets import token_bytes, token_hex
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import (
    CLEAN_STOP,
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
from raftlog.archive.trial import FOLDER
from raftlog.errors import ArchiveInUse, ArchiveTaken, ArchiveUnavailable, DamagedData, DataNotNew

MARGIN_S: Final = 20
"""A cluster counts as gone when its next cut is so late."""
_LOOK_AGAIN_S: Final = 5.0
_SAVES_MAX: Final = 5


async def find_cut(
    bucket: Bucket,
    cluster_id: str,
    *,
    has_data: bool,
    take_over: bool,
    waits: Callable[[], None] = lambda: None,
) -> Cut | None:
    """The cut from which a cluster goes on that is about to start; None: it begins with its disks. To find
    out that no other cluster makes cuts any more may take a minute or two.

    Args:
        bucket: the cluster's folder.
        cluster_id: of the cluster on the disks, or of the new one.
        has_data: there is data on the disks.
        take_over: the user says that no other cluster uses the archive any more.
        waits: called when it begins to wait for further cuts.

    Raises:
        ArchiveTaken: another cluster has gone on from there, and not the one on these disks.
        ArchiveInUse: another cluster uses it.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is None or (has_data and (take_over or cut.cluster_id == cluster_id)):
        return None
    if has_data:
        raise ArchiveTaken(
            f"cluster {cut.cluster_id} has the archive {bucket.url} ({cut.time}), "
            "and not the cluster on these disks",
            cluster_id=cut.cluster_id,
            hint="name another folder; if that cluster is gone, --take-over goes on with these disks",
        )
    if cut.moved_to and not take_over:
        where = "no archive" if cut.moved_to == NO_ARCHIVE else f"the archive {cut.moved_to}"
        raise ArchiveInUse(
            f"cluster {cut.cluster_id} has left {bucket.url} ({cut.time}), and went on with {where}",
            hint="take_over=True (--take-over) goes on from what it had by then",
        )
    if cut.kind != CLEAN_STOP and cut.cluster_id != cluster_id and not take_over:
        waits()
        cut = await _wait_for_end(bucket, cut)
    if not cut.tails and cut.missing:
        raise DamagedData(f"{bucket.url}: {cut.missing[-1]}", path=bucket.url, position=0)
    if not cut.tails:
        raise ArchiveInUse(
            f"cluster {cut.cluster_id} has used the archive {bucket.url} and never saved anything there, so "
            "there is nothing to go on from",
            hint="start where its disks are, or name another folder",
        )
    return cut


def taken(bucket: Bucket, cluster_id: str, more: str = "") -> ArchiveTaken:
    """The error that says which cluster has gone on from an archive."""
    return ArchiveTaken(
        f"cluster {cluster_id} has gone on from the archive {bucket.url}{more}", cluster_id=cluster_id
    )


async def _wait_for_end(bucket: Bucket, cut: Cut) -> Cut:
    """Wait until the next cut is late, and return the newest one.

    Raises:
        ArchiveInUse: cuts follow, or nobody knows when they would.
    """
    in_use = ArchiveInUse(
        f"cluster {cut.cluster_id} uses the archive {bucket.url} ({cut.time}), and was not shut down",
        hint="if it is gone, take_over=True (--take-over) goes on from what the archive has",
    )
    if not cut.next_s:
        raise in_use
    late_ones = 0
    while True:
        left_s = cut.next_s + MARGIN_S - await _age_s(bucket, cut)
        if left_s <= 0:
            return cut
        await asyncio.sleep(min(left_s, _LOOK_AGAIN_S))
        newest = await newest_readable_cut(bucket, cut.cluster_id) or cut
        if newest.kind == CLEAN_STOP:
            return newest
        late_ones += newest.number != cut.number
        if late_ones > 1 or newest.cluster_id != cut.cluster_id:  # one may have been under way
            raise in_use
        cut = newest


async def _age_s(bucket: Bucket, cut: Cut) -> float:
    """How long ago the cut was created, by the store's clock."""
    name = f"{FOLDER}/{token_hex(8)}"
    await bucket.put(name, b"what time is it?")
    now_ms = max([each.modified_ms async for part in bucket.list(FOLDER) for each in part], default=0)
    await bucket.remove([name])
    after = cut_name(cut.number - 1)
    created_ms = [each.modified_ms async for part in bucket.list("cuts", after) for each in part][:1]
    return (now_ms - created_ms[0]) / 1000 if created_ms else 0.0


async def check_new(bucket: Bucket, cluster_id: str) -> None:
    """Check that no other cluster has used the archive.

    Raises:
        DataNotNew: one has.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is not None and cut.cluster_id != cluster_id:
        raise DataNotNew(
            f"the archive {bucket.url} already has data of cluster {cut.cluster_id}",
            hint="name another folder",
        )


async def check_owner(bucket: Bucket, cluster_id: str) -> None:
    """Check that no other cluster has gone on from the archive.

    Raises:
        ArchiveTaken: one has.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    cut = await newest_readable_cut(bucket, cluster_id)
    if cut is not None and cut.cluster_id != cluster_id:
        raise taken(bucket, cut.cluster_id)


async def take(
    bucket: Bucket, cluster_id: str, begun_from: Cut | None, now_ms: int, *, take_over: bool = False
) -> Cut | None:
    """Say that this cluster runs, if the newest cut does not say so.

    Args:
        begun_from: what :func:`find_cut` has returned, or what is to be in its place.
        now_ms: wall clock.
        take_over: also if another cluster has the archive, or still makes cuts.

    Returns:
        The cut that says so, from which the cluster has to begin: if another one was made meanwhile, it has
        the tails of that one. None without ``begun_from``.

    Raises:
        ArchiveInUse: another cluster was faster.
    """
    if begun_from is None and not take_over:
        await check_owner(bucket, cluster_id)
    newest = begun_from or await newest_readable_cut(bucket, cluster_id)
    if newest is not None and begun_from is None:
        newest = msgspec.structs.replace(newest, missing=(), ends=None)
    while newest is None or newest.kind == CLEAN_STOP or newest.cluster_id != cluster_id or newest.moved_to:
        cut = takeover(newest or Cut(0, b"", cluster_id, 1, TAKEOVER, 0, ()), cluster_id, now_ms)
        found = await try_to_create(bucket, cut)
        if found is not None and not (
            take_over and found.kind == RUNNING and newest and found.cluster_id == newest.cluster_id
        ):
            raise ArchiveInUse(f"cluster {found.cluster_id} uses the archive {bucket.url}")
        newest = found or cut  # if there is another one, the cluster that is taken over lives
    return None if begun_from is None else newest


def takeover(before: Cut, cluster_id: str, now_ms: int) -> Cut:
    """The cut that follows another one, and says that this cluster begins with what that one has."""
    return msgspec.structs.replace(
        before,
        number=before.number + 1,
        token=token_bytes(16),
        cluster_id=cluster_id,
        kind=TAKEOVER,
        wall_ms=now_ms,
        next_s=FIRST_CUT_S,
        follows_stop=before.kind == CLEAN_STOP,
        moved_to="",
    )


async def leave(bucket: Bucket, cluster_id: str, moved_to: str, now_ms: int) -> None:
    """Say where the cluster has its archive from now on, so that nobody goes on from this one by mistake. If
    it is not this cluster's, nothing is said.

    Raises:
        ArchiveUnavailable, ArchiveRefused.
    """
    for _ in range(_SAVES_MAX):
        newest = await newest_readable_cut(bucket, cluster_id)
        if newest is None or newest.cluster_id != cluster_id:
            return
        last = msgspec.structs.replace(
            takeover(newest, cluster_id, now_ms), moved_to=moved_to, follows_stop=False, ends=None
        )
        if await try_to_create(bucket, last) is None:
            return  # else one that was under way has come first
    raise ArchiveUnavailable(f"{bucket.url}: other cuts are made all the time")


async def count_beginnings(bucket: Bucket, cut: Cut, cluster_id: str) -> int:
    """How many clusters have begun with what this cut has, the one of this id included. Each of the others is
    lost, with all that it has acknowledged.

    Raises:
        ArchiveUnavailable, ArchiveRefused.
    """
    begun = {cluster_id}
    while cut.kind == TAKEOVER:
        begun.add(cut.cluster_id)
        try:
            cut = await read_cut(bucket, cut_name(cut.number - 1))
        except (FileNotFoundError, DamagedData):  # takeovers stay, and ``gaps`` counts damaged cuts
            break
    return len(begun)


async def save(bucket: Bucket, cluster_id: str, level: int, tails: Sequence[Tail], now_ms: int) -> None:
    """Create the cut of a clean stop.

    Raises:
        ArchiveTaken: another cluster has gone on from this archive meanwhile.
        ArchiveUnavailable: it may be there all the same.
    """
    for _ in range(_SAVES_MAX):
        newest = await newest_readable_cut(bucket, cluster_id)
        if newest is not None and newest.cluster_id != cluster_id:
            raise taken(bucket, newest.cluster_id, " meanwhile")
        number = 1 if newest is None else newest.number + 1
        cut = Cut(number, token_bytes(16), cluster_id, level, CLEAN_STOP, now_ms, tuple(tails))
        if await try_to_create(bucket, cut) is None:
            return  # else one that was under way has come first
    raise ArchiveUnavailable(f"{bucket.url}: other cuts are made all the time")


async def try_to_create(bucket: Bucket, cut: Cut) -> Cut | None:
    """Create a cut. If its outcome is not known, it is read back.

    Returns:
        The cut that has this number already; None: it is this one.
    """
    try:
        await create_cut(bucket, cut)
    except FileExistsError:
        found = await read_cut(bucket, cut_name(cut.number))
        return None if found.token == cut.token else found
    return None
