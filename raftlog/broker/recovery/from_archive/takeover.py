"""Lets a new cluster take over an archive, after verifying the cut (cluster snapshot) that it will restore
from.
"""

import re

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import CLEAN_STOP, RUNNING, Cut, cut_name, read_cut, read_cuts
from raftlog.archive.ownership import build_takeover_cut, try_create_cut
from raftlog.broker.recovery.from_archive.cut_check import check_cut, max_abandoned_gaps
from raftlog.errors import ArchiveInUse, DataDirError, DataNotFound
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command


class Takeover:
    """Takes over an archive for a new cluster. Call :meth:`prepare`, then give the brokers their identities,
    and then call :meth:`take`.

    Args:
        cluster_id: The id of the new cluster.
        newest: The cut (cluster snapshot) that ``find_cut`` returned.
        number: The number of the cut to restore from, or None for the newest one.
    """

    def __init__(self, bucket: Bucket, cluster_id: str, newest: Cut, number: int | None = None) -> None:
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._newest_cut = newest
        self._requested_cut_number = number
        self._verified_cut: Cut | None = None

    async def prepare(self, *, repair: bool = True) -> Cut:
        """Read and verify the cut (cluster snapshot) to restore from, without changing who owns the archive.
        See :func:`~raftlog.broker.recovery.from_archive.cut_check.check_cut`.

        Raises:
            DataNotFound: There is no cut with the requested number.
            DataDirError: This cluster already started a restore from different data.
            DamagedData, IncompatibleVersion, ArchiveUnavailable, ArchiveRefused: The archive could not be
            read.
        """
        newest = self._newest_cut
        number = self._requested_cut_number
        # The newest cut is this cluster's own record of the takeover, so an earlier restore was interrupted.
        if newest.cluster_id == self._cluster_id:
            return await self._prepare_resume()
        if number in (None, newest.number):
            self._verified_cut = await check_cut(self._bucket, newest, repair=repair)
            return self._verified_cut

        cuts = await read_cuts(self._bucket, with_tails=False)
        older = await read_cut(self._bucket, cut_name(number)) if cuts.get(number) else None
        # A cut without archived log files (tails), such as the record of an old takeover, has no data to
        # restore.
        if older is None or not older.tails:
            raise DataNotFound(
                f"the archive {self._bucket.url} has no restore point {number}",
                path=self._bucket.url,
                hint=f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)} lists the points",
            )

        verified = await check_cut(self._bucket, older, repair=repair)
        # Going back to an older cut discards everything after it, even if that cut was a clean stop. The
        # restore must skip every offset that the discarded data may have used (``gaps``).
        self._verified_cut = msgspec.structs.replace(
            verified,
            kind=RUNNING if verified.kind == CLEAN_STOP else verified.kind,
            gaps=max_abandoned_gaps(cuts, verified),
            missing=(_abandoned_message(older), *verified.missing),
        )
        return self._verified_cut

    async def _prepare_resume(self) -> Cut:
        """Prepare to resume an interrupted restore. Some brokers may have finished already, so the others
        must get exactly the same data.
        """
        newest = self._newest_cut
        number = self._requested_cut_number
        verified = await check_cut(self._bucket, newest, repair=False)
        if verified.missing != newest.missing or number not in (None, _restored_point(newest)):
            raise DataDirError(
                f"cannot resume the restore from {self._bucket.url}: an earlier start was interrupted "
                "while restoring different data than this start would restore",
                hint="remove the brokers' directories, and start with take_over=True (--take-over)",
            )
        self._verified_cut = newest
        return newest

    async def take(self, now_ms: int, *, take_over: bool) -> Cut:
        """Make this cluster the owner of the archive.

        Args:
            take_over: Take the archive even if the previous cluster is still creating cuts (cluster
                snapshots).

        Returns:
            The cut that records the takeover, to be passed to ``restore_broker``.

        Raises:
            ArchiveInUse: Another cluster claimed the archive first.
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read or written.
        """
        verified = self._verified_cut or await self.prepare()
        # ``newest`` follows the newest cut of any cluster, and ends as this cluster's takeover record.
        # ``self._newest_cut`` advances only to cuts of the previous cluster, which are the candidates for the
        # restore.
        newest = self._newest_cut
        # A cluster takes the archive by creating the cut with the next number, which only one writer can do.
        # If the previous cluster is still running and wins that race, ``take_over`` allows another try with
        # the following number.
        while newest.cluster_id != self._cluster_id:
            winner = await self._try_to_write_takeover_cut(verified, newest, now_ms)
            is_previous_alive = winner.kind == RUNNING and winner.cluster_id == newest.cluster_id
            if winner.cluster_id != self._cluster_id and not (take_over and is_previous_alive):
                raise ArchiveInUse(
                    f"cannot restore, because cluster {winner.cluster_id} uses the archive {self._bucket.url}"
                )
            if is_previous_alive and self._requested_cut_number is None:
                self._newest_cut = winner
            newest = winner

        # The takeover record restores the right data in three cases: the previous cluster has created no cut
        # after the verified one; the record already existed, because an interrupted restore is being resumed;
        # or the user has chosen the cut by its number.
        if (
            self._newest_cut.number in (verified.number, newest.number)
            or self._requested_cut_number is not None
        ):
            return newest
        # The previous cluster was still alive, and created newer cuts (cluster snapshots) than the one that
        # was verified. It can no longer create any, so verify its last cut and restore from that instead.
        verified = await check_cut(self._bucket, self._newest_cut, repair=True)
        last = await self._try_to_write_takeover_cut(verified, newest, now_ms)
        if last.cluster_id != self._cluster_id:
            raise ArchiveInUse(
                f"cannot restore, because cluster {last.cluster_id} uses the archive {self._bucket.url}"
            )
        return last

    async def _try_to_write_takeover_cut(self, verified: Cut, newest: Cut, now_ms: int) -> Cut:
        """Try to create the next cut (cluster snapshot). Return it, or the competing cut if another cluster
        got its number first.
        """
        cut = build_takeover_cut(
            msgspec.structs.replace(verified, number=newest.number), self._cluster_id, now_ms
        )
        if self._requested_cut_number is not None and self._requested_cut_number < newest.number:
            abandoned = (*verified.abandoned, (self._requested_cut_number + 1, newest.number))
            cut = msgspec.structs.replace(cut, abandoned=abandoned, abandons_stop=newest.kind == CLEAN_STOP)
        return await try_create_cut(self._bucket, cut) or cut


def _abandoned_message(older: Cut) -> str:
    return f"restore point {older.number} was asked for: what came after {older.time} is left behind"


def _restored_point(takeover_cut: Cut) -> int:
    """Return the number of the restore point from which the restore that wrote this cut began.

    If the user had requested a particular point, the cut stores its number only in the sentence of
    :func:`_abandoned_message`. Release 1.3 wrote "cut N was asked for" instead.
    """
    for message in takeover_cut.missing:
        if match := re.match(r"[a-z ]+ (\d+) was asked for", message):
            return int(match[1])
    return takeover_cut.number - 1
