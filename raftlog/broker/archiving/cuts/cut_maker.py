"""Coordinates archive *cuts*: consistent snapshots of the whole cluster, from which another cluster can be
restored.

The leader of the metadata group takes a cut every few seconds::

    metadata leader            every broker                                              bucket
      | Hold ------------------->| its coordinators stop applying entries
      | Mark ------------------->| records the position of every group that it leads
      | WriteTail -------------->| resumes them; writes log entries up to the marks ---> tails/…
      |<- what was written ------|
      | create the cut  -------------------------------------------------------------> cuts/<number>
      | Archived --------------->|

:mod:`raftlog.broker.archiving.cuts.cut_participant` implements the brokers' side, and explains why the result
is consistent.

A cut must be complete: every connected broker has to respond, and each Raft group must have exactly one
leader. After all positions (*marks*) are recorded, coordinators confirm that they still lead. If any of this
fails, no cut is created, and another attempt follows soon.

The newest cut and its archived log files (tails) describe everything that the archive has. The next
metadata leader reads them, so brokers need not remember anything.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from secrets import token_bytes
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cut_retention import KeptCuts
from raftlog.archive.cuts import (
    CUTS,
    RUNNING,
    TAKEOVER,
    Cut,
    CutIndex,
    Group,
    Piece,
    Tail,
    create_cut,
    cut_name,
    newest_readable_cut,
    read_cut,
)
from raftlog.archive.log_salvage import SpareMetadata, write_spare
from raftlog.archive.ownership import taken
from raftlog.broker.archiving.access.archive import REMOVALS, Archive
from raftlog.broker.archiving.access.scrub import Scrub
from raftlog.broker.archiving.cuts.cut_participant import CutParticipant
from raftlog.broker.hosting.host import CutMakerHost
from raftlog.broker.replication.leader_router import METADATA_LOG
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, Busy, RaftlogError
from raftlog.net.rpc_archive import (
    ArchivedRequest,
    ArchiveRequest,
    HoldRequest,
    MarkedGroup,
    MarkRequest,
    MarkResponse,
    WantedPiece,
    WriteTailRequest,
)
from raftlog.raft.types import ConfState
from raftlog.record.frame import Buffer
from raftlog.storage.snapshot_file import LogSnapshot

logger = logging.getLogger("raftlog.broker")

IDLE_CUT_INTERVAL_S: Final = 60.0
"""The interval between archive cuts (cluster snapshots) while nothing in the cluster changes."""
OMIT_PARTITION_AFTER_S: Final = 60.0
"""A partition that has been leaderless or unreadable for this time is left out of archive cuts, instead of
blocking them.
"""
SCAN_INTERVAL_S: Final = 600.0
"""The interval between checks for archive objects that the newest cut needs but that are missing, and for
objects that no cut needs.
"""
TAILS_PER_SCAN_INTERVAL: Final = 20_000
"""If the archive has more than this many tails (files of log entries), the interval between scans of the
archive grows. Keeping more restore points therefore does not increase the rate of requests to the store.
"""
MERGE_AFTER_TAILS: Final = 100
"""Once this many new tails (files of log entries in the archive) have accumulated, the brokers merge them by
uploading their contents again in one go.
"""
TAILS_MAX: Final = 1000
"""The maximum number of archived log files (tails) that one cluster snapshot should refer to.

When there are more, each Raft group with data in the older half of the files is uploaded again, so that those
files become unnecessary.
"""
HOLD_MS: Final = 100
_HOLD_MS_MAX: Final = 2000
"""The upper limit on how long group and transaction coordinators are paused for a cluster snapshot. Below
this limit, each pause is allowed twice the time that the previous one took.
"""
_RUN_TO_PAUSE_RATIO: Final = 20
"""Limits the share of time for which cluster snapshots pause the group and transaction coordinators. After a
pause, the next snapshot waits at least this many times as long as the pause took.
"""
_ACTIONS_PER_CUT_MAX: Final = 10
_RETRY_S: Final = 1.0
_RETRY_S_MAX: Final = 30.0
_RESPONSE_TIMEOUT_S: Final = 5.0
_ATTEMPT_TIMEOUT_S: Final = 600.0
_DEAD_AFTER_TIMEOUTS: Final = 3
"""After this number of election timeouts of silence, a broker is assumed to have lost all its leaderships."""

_Leaders: TypeAlias = dict[Group, tuple[int, MarkedGroup]]
"""Maps each Raft group to the broker id of its leader and the log position (mark) that the leader recorded
for the cut.
"""


@dataclass(eq=False, slots=True)
class RestorePointRequest:
    """A restore point that must be taken before a destructive request, such as deleting a topic, can run.

    The fields that end in ``_s`` are times on the event loop's clock.
    """

    action: str
    omit_unavailable_from_s: float
    """From this time on, the cluster snapshot omits unavailable partitions instead of waiting for them."""
    deadline_s: float
    """The deadline for the restore point. A cluster snapshot that begins after this time does not count."""
    closed_topic_id: bytes = b""
    """The id of the topic that is about to be deleted, and that rejects writes until ``until_s``. The value
    is empty if no topic is known to reject writes.
    """
    cut: Cut | None = None
    """The restore point, once it is in the archive."""


class _Success(NamedTuple):
    """A successful attempt at a cut (cluster snapshot). Before the first one, these are 0 and None."""

    attempt: int
    cut: Cut | None


class CutMaker:
    """Creates archive cuts (cluster snapshots) while this broker leads the metadata group.

    Args:
        host: The broker.
        local_participant: This broker's own participant in the cuts.

    Attributes:
        retained_cuts: Decides which cuts stay in the archive.
        last_failure: Why the last attempt at a cut has failed, or an empty string.
    """

    def __init__(self, host: CutMakerHost, local_participant: CutParticipant) -> None:
        self._host = host
        self._local_participant = local_participant
        self._loop = asyncio.get_running_loop()
        self._term_of_last_read = 0
        """The metadata group's Raft term at the time when this broker last read the newest cut (cluster
        snapshot).

        In any other term the cut is read again, because the archive may have a newer one. Setting this to 0
        forces such a read.
        """
        self._attempt = 0
        self._newest_cut: Cut | None = None
        self._cut_index: CutIndex | None = None
        """Says which log entries of each Raft group are already archived, as of the newest cluster
        snapshot.
        """
        self._positions_in_newest_cut: dict[Group, MarkedGroup] = {}
        """The log position of each Raft group in the newest archive cut."""
        self._last_cut_s = 0.0
        self._unmerged_tails: list[Tail] = []
        """The archived log files (tails) that were written under this leader and have not been
        merged yet.
        """
        self._tails_max = TAILS_MAX
        # How long the last attempt has paused the group and transaction coordinators.
        self._coordinator_pause_s = 0.0
        self._attempt_timeout_s = _ATTEMPT_TIMEOUT_S
        self._has_begun_upload = False
        """True if the current attempt at a cut (cluster snapshot) has reached its upload step. A failure in
        that step is expensive, so the next attempt is delayed for longer.
        """
        assert host.archive is not None, "creating cuts requires an archive"
        self._url = host.archive.bucket.url
        self.retained_cuts = KeptCuts(host.archive.bucket)
        self._scrub = Scrub[Tail]()
        self._image = host.image
        """A copy of the cluster metadata, consistent with the log positions in the latest cluster
        snapshot.
        """
        self._spare_metadata_index = 0
        """The metadata index of the spare copy of the metadata that was last written to the archive."""
        # The archive is scanned periodically for lost files, and ``_scrub`` picks the files that a scan reads
        # back. ``_scan_interval_factor`` multiplies the time between scans, and grows with the archive's
        # size.
        self._last_scan_s = -SCAN_INTERVAL_S
        self._scan_interval_factor = 1.0
        # The size of the archived log files that only older cuts still need.
        self._tail_bytes_kept_for_old_cuts = 0
        self.last_failure = ""
        self._awaited_after_attempt = -1
        """Attempts at a cluster snapshot are numbered, and :meth:`take_cut` is waiting for an attempt with a
        higher number than this one. Until such an attempt succeeds, a snapshot is taken even if no data has
        changed.
        """
        self._last_success = _Success(0, None)
        """The number of the last successful attempt at a cluster snapshot, and that snapshot."""
        self._has_new_cut = asyncio.Event()
        self._waiting_callers = 0
        """The number of calls of :meth:`take_cut` that are in progress."""
        self._requested_points: dict[RestorePointRequest, int] = {}
        """Maps each requested restore point to the number of the latest attempt at a cluster snapshot when
        the point was requested. Only a later attempt can satisfy the request.
        """
        self._points_of_this_attempt: list[RestorePointRequest] = []
        """The restore points that were requested before the current attempt at a cluster snapshot began. If
        the attempt succeeds, its snapshot serves as all of these points.
        """
        self._cut_number_to_keep = 0
        """The number of an existing cluster snapshot that must be kept as a restore point.

        Snapshots are grouped into series called eras, and the archive keeps the last snapshot of each era.
        The snapshot that follows this number therefore starts a new era.
        """
        self._lost_tails: set[Tail] = set()
        """The archived log files (tails) of the newest cluster snapshot that are damaged or missing."""
        self._tails_to_rewrite: set[Tail] = set()
        """The lost archived log files (tails) whose contents the next cut will save again."""
        # When each broker was first found silent, and each Raft group without a leader or with a damaged log.
        # A cut leaves them out only after some time.
        self._silent_since: dict[int, float] = {}
        self._leaderless_since: dict[Group, float] = {}
        self._unreadable_since: dict[Group, float] = {}

    async def run(self) -> None:
        """Create archive cuts (cluster snapshots) periodically, until cancelled."""
        config = self._host.config
        interval_s = config.archive_interval_ms / 1000
        linger_s = config.archive_linger_ms / 1000
        # ``pause_s`` is the normal sleep before the next attempt, and ``min_pause_s`` the shorter one that
        # applies if a client is waiting for a cut. ``retry_s`` is the backoff after a failure.
        pause_s = min_pause_s = retry_s = _RETRY_S
        while True:
            await self._sleep_between_cuts(pause_s, min_pause_s)
            if not self._is_responsible_for_cuts:
                self._forget_leadership()
                pause_s = min_pause_s = retry_s = _RETRY_S
                # One reason for not being responsible is that another cluster has taken over the archive. In
                # that case, the metadata leader notifies all brokers.
                await self._announce_takeover()
                continue

            began_s = self._loop.time()
            try:
                async with asyncio.timeout(self._attempt_timeout_s):
                    await self._make_cut()
                self._attempt_timeout_s = _ATTEMPT_TIMEOUT_S
                self.last_failure = ""
                retry_s = _RETRY_S
                took_s = self._loop.time() - began_s
                pause_s = max(interval_s - took_s, 0.0)
                min_pause_s = max(linger_s - took_s, 0.0)
            except (RaftlogError, TimeoutError) as error:
                retry_s = self._handle_failed_attempt(error, retry_s)
                pause_s = min_pause_s = _RETRY_S
                # The sleep at the top of the loop supplies the remaining ``_RETRY_S`` of the backoff.
                await self._back_off(retry_s - _RETRY_S)
            # The attempt has paused the coordinators for ``_coordinator_pause_s``. Let them run for a
            # multiple of that time before they are paused again.
            min_pause_s = max(min_pause_s, _RUN_TO_PAUSE_RATIO * self._coordinator_pause_s)

    def _forget_leadership(self) -> None:
        """Forget what this broker knew while it was taking the cuts, because another may take them now."""
        self._term_of_last_read = 0  # This forces the newest cut to be read again.
        self._silent_since = {}
        self._leaderless_since = {}
        self._unreadable_since = {}

    def _handle_failed_attempt(self, error: RaftlogError | TimeoutError, last_backoff_s: float) -> float:
        """Record why an attempt at a cut has failed, and return the backoff before the next attempt."""
        self.last_failure = str(error)
        logger.info(
            "broker %d: could not create a restore point, will retry: %s", self._host.broker_id, error
        )
        if self._has_begun_upload and isinstance(error, TimeoutError):
            # Double the timeout, or a large upload might time out on every attempt.
            self._attempt_timeout_s *= 2

        is_costly = self._has_begun_upload or isinstance(error, ArchiveUnavailable)
        return min(2 * last_backoff_s, _RETRY_S_MAX) if is_costly else _RETRY_S

    @property
    def held_bytes(self) -> int:
        """The number of bytes in the archive that only older cluster snapshots still need.

        Each broker counts only a part of the archive, so add up the values of all brokers to get the total.
        """
        volumes = 0 if self._host.archive is None else self._host.archive.volume_bytes_kept_for_old_cuts
        return volumes + self._tail_bytes_kept_for_old_cuts if self._is_responsible_for_cuts else volumes

    @property
    def oldest_ms(self) -> int:
        """The time of the oldest restore point. It is 0 if it is unknown, or if another broker takes the
        cluster snapshots.
        """
        return self.retained_cuts.oldest_ms if self._is_responsible_for_cuts else 0

    @property
    def attempt(self) -> int:
        """The sequence number of the most recently started attempt to take a cut (cluster snapshot)."""
        return self._attempt

    async def take_cut(self, after: int, wait_s: float) -> Cut | None:
        """Request a cut (cluster snapshot) and return it, or None if it takes longer than ``wait_s``.

        Args:
            after: A value that the caller has read from :attr:`attempt`. The returned cut comes from a later
                attempt, so it contains everything that was acknowledged before the caller read the value.
        """
        self._waiting_callers += 1
        try:
            async with asyncio.timeout(wait_s):
                while self._last_success.attempt <= after:
                    self._awaited_after_attempt = max(self._awaited_after_attempt, after)
                    self._local_participant.cut_requested.set()
                    self._has_new_cut.clear()
                    await self._has_new_cut.wait()
                return self._last_success.cut
        except TimeoutError:
            return None
        finally:
            self._waiting_callers -= 1

    async def take_point(self, wanted: RestorePointRequest, until_s: float) -> None:
        """Request a restore point, and wait until it is stored in ``wanted.cut`` or the deadline ``until_s``
        has passed.
        """
        if wanted.cut is None:
            after = self._requested_points.setdefault(wanted, self._attempt)
            await self.take_cut(after, until_s - self._loop.time())

    @property
    def _is_point_awaited(self) -> bool:
        """Whether a caller is waiting for a cluster snapshot that has not been created yet."""
        return self._last_success.attempt <= self._awaited_after_attempt

    def keep_newest_cut(self) -> None:
        """Keep the newest existing cluster snapshot as a restore point.

        This is the fallback for a destructive request, such as deleting a topic, if taking a new snapshot has
        failed.
        """
        self._cut_number_to_keep = 0 if self._newest_cut is None else self._newest_cut.number

    async def _back_off(self, seconds: float) -> None:
        """Sleep before retrying a cluster snapshot that has failed.

        The sleep ends early if a producer or a caller of :meth:`take_cut` is waiting for a snapshot. With the
        full backoff, the caller would time out before the next attempt, even if the archive works again.
        """
        if not self._waiting_callers:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._local_participant.cut_requested.wait()

    async def _sleep_between_cuts(self, pause_s: float, min_pause_s: float) -> None:
        """Sleep for ``pause_s``, or only for ``min_pause_s`` if a client is waiting for an archive cut."""
        until_s = self._loop.time() + min_pause_s
        await asyncio.sleep(min(min_pause_s, _RETRY_S))
        # Sleep for the rest of the minimum pause, but stop early if a request is waiting for a restore point.
        # Such a request (a topic's deletion, for example) waits only a few seconds, and the pause can be
        # longer than that.
        while (left_s := until_s - self._loop.time()) > 0.001 and not self._is_point_awaited:  # noqa: ASYNC110
            await asyncio.sleep(min(left_s, _RETRY_S))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s - min_pause_s):
                await self._local_participant.cut_requested.wait()
        self._local_participant.cut_requested.clear()

    async def _announce_takeover(self) -> None:
        """Notify all brokers if another cluster has taken over the archive, because they must reject writes
        that would be lost.
        """
        host = self._host
        if host.archive is not None and host.archive.taken_by and host.metadata.replica.staged is not None:
            message = ArchivedRequest(
                host.metadata.replica.node.term, attempt=0, number=0, oldest=0, taken_by=host.archive.taken_by
            )
            await self._notify(
                [broker_id for broker_id in host.image.brokers if host.peers.is_up(broker_id)], message
            )

    @property
    def _is_responsible_for_cuts(self) -> bool:
        """Whether this broker is currently responsible for creating archive cuts (cluster snapshots)."""
        host = self._host
        return (
            host.metadata.replica.staged is not None
            and host.archive is not None
            and not host.archive.taken_by
            and not host.is_saving_for_shutdown
        )

    async def _make_cut(self) -> None:
        """Create an archive cut (cluster snapshot). Skip this if the last cut is recent and nothing has
        changed since.

        Raises:
            Busy: A cut is not possible right now.
            ArchiveTaken: Another cluster has taken over the archive.
            RaftlogError: A request to a broker or to the archive failed.
        """
        archive = self._host.archive
        term = self._host.metadata.replica.node.term
        assert archive is not None, "a broker without an archive does not create cuts"
        # This is the first attempt in this term, or the outcome of the last write is unknown. The archive may
        # then have a newer cut than the one that this broker remembers.
        if self._term_of_last_read != term or self._cut_index is None:
            with archive.tracking_faults(CUTS):
                self._cut_index = await self._read_newest(archive)
            self._term_of_last_read = term
            self._positions_in_newest_cut = {}
            self._unmerged_tails = []

        # A scan may have found archived log files (tails) damaged or missing. Forget those, so that this cut
        # uploads their contents again.
        self._forget_lost_tails(self._cut_index)
        self._attempt += 1
        self._has_begun_upload = False
        brokers = self._participants()
        began_s = self._loop.time()
        wall_ms = self._host.wall_ms()
        self._select_points_to_serve(began_s)

        # For each Raft group, ``leaders`` has the leader's broker id and its *mark*: the log position up to
        # which the cut includes the group.
        leaders, all_groups, left_out = await self._mark_log_positions(brokers, term)
        marks = {group: mark for group, (_, mark) in leaders.items()}
        # ``pieces`` says which parts of each log are in the archive, and becomes the content of the new cut.
        # ``_upload_changes`` adds to it. It is a copy, so that a failed attempt leaves ``_cut_index`` intact.
        pieces = self._cut_index.copy()

        # If no log has grown since the previous cut, that cut is still current, and the brokers are told so.
        # An idle cluster creates a new cut only now and then, or when a caller is waiting for one.
        is_idle = marks == self._positions_in_newest_cut
        if is_idle:
            assert self._newest_cut is not None, "unchanged marks imply that there is a previous cut"
            await self._notify(brokers, self._build_archived_request(self._newest_cut, len(left_out)))
            if began_s < self._last_cut_s + IDLE_CUT_INTERVAL_S and not self._is_point_awaited:
                return
        else:
            unreadable = await self._upload_changes(brokers, term, pieces, leaders, all_groups)
            left_out |= unreadable
            marks = {group: mark for group, mark in marks.items() if group not in unreadable}

        with archive.tracking_faults(CUTS):
            newest = await self._write_next_cut(archive.bucket, pieces, tuple(sorted(left_out)), wall_ms)
        self.retained_cuts.created(newest, began_s)
        self._cut_index = pieces
        self._positions_in_newest_cut = marks
        self._last_cut_s = began_s
        # This cut has replaced the lost tails, so stop reporting them as missing.
        archive.losses.written([tail.name for tail in self._tails_to_rewrite])
        self._tails_to_rewrite.clear()
        await self._notify(brokers, self._build_archived_request(newest, len(left_out)))

        self._wake_waiting_callers(newest)
        self._start_scan_if_due(archive, pieces)
        await self._write_spare_metadata(archive.bucket, newest, pieces)

    def _select_points_to_serve(self, now_s: float) -> None:
        """Let the current attempt serve every requested restore point whose deadline has not passed."""
        self._requested_points = {
            point: attempt for point, attempt in self._requested_points.items() if now_s < point.deadline_s
        }
        self._points_of_this_attempt = list(self._requested_points)

    def _wake_waiting_callers(self, newest: Cut) -> None:
        """Hand a new cut to the callers of :meth:`take_cut` and :meth:`take_point`."""
        # A point that an earlier cut has already served keeps that cut.
        for point in self._points_of_this_attempt:
            point.cut = point.cut or newest
        self._last_success = _Success(self._attempt, newest)
        self._has_new_cut.set()

    def _start_scan_if_due(self, archive: Archive, pieces: CutIndex) -> None:
        """Start a background check of the archive for lost files, unless the last one is recent."""
        if self._loop.time() >= self._last_scan_s + SCAN_INTERVAL_S * self._scan_interval_factor:
            self._last_scan_s = self._loop.time()
            self._host.spawn(self._scan_archive(archive, pieces.copy()))
            # The archive may have lost its backup copy of the metadata too, so force a rewrite.
            self._spare_metadata_index = 0

    async def _upload_changes(
        self, brokers: list[int], term: int, pieces: CutIndex, leaders: _Leaders, all_groups: set[Group]
    ) -> set[Group]:
        """Let the leaders upload the log entries that the archive lacks, and add those to ``pieces``.

        Returns:
            The groups whose logs are damaged, and which the cut therefore leaves out.

        Raises:
            Busy: A log is damaged, and its group may not be left out yet.
        """
        # Each cut adds tails (archived files of log entries). Once many have accumulated, their contents are
        # uploaded again together, so that the cut refers to fewer files.
        archived_tails = set(pieces.tails)
        self._unmerged_tails = [tail for tail in self._unmerged_tails if tail in archived_tails]
        tails_to_merge = self._unmerged_tails if len(self._unmerged_tails) >= MERGE_AFTER_TAILS else []
        # A broker may still lead a partition of a deleted topic. Only the groups in the metadata
        # (``all_groups``) are uploaded.
        uploads_by_broker = self._plan_uploads(
            pieces, {group: leaders[group] for group in leaders.keys() & all_groups}, tails_to_merge
        )

        written, unreadable = await self._request_uploads(brokers, term, uploads_by_broker)
        self._check_may_omit_partitions(unreadable, self._unreadable_since, "is damaged")

        for tail, tail_pieces in written:
            pieces.add(tail, tail_pieces)
        # After a merge, the tails that this cut has written are its result, so the count starts again without
        # them.
        if tails_to_merge:
            self._unmerged_tails = []
        else:
            self._unmerged_tails = [*self._unmerged_tails, *(tail for tail, _ in written)]
        # ``forget`` keeps the groups that pass the test, and so drops the partitions of deleted topics.
        pieces.forget(lambda group: group in all_groups)
        return unreadable

    # -- the archive -----------------------------------------------------------------------------------------

    async def _read_newest(self, archive: Archive) -> CutIndex:
        """Read the newest cut (cluster snapshot) from the archive, and return the log pieces that it
        contains.

        Raises:
            ArchiveTaken: The newest cut belongs to another cluster.
        """
        bucket = archive.bucket
        lost: set[Tail] = set()
        self._newest_cut = await newest_readable_cut(bucket, self._host.identity.cluster_id)
        if self._newest_cut is None:
            return CutIndex(bucket)
        self._check_owner(bucket, self._newest_cut)
        pieces = await CutIndex.read(bucket, self._newest_cut, lost)
        self._rewrite(archive, lost)
        # A cut (cluster snapshot) that records a takeover may still hold the previous cluster's metadata.
        # Forget the archived metadata log, so that it is uploaded again.
        if self._newest_cut.kind == TAKEOVER:
            pieces.forget(lambda group: group != METADATA_LOG)
        return pieces

    def _check_owner(self, bucket: Bucket, cut: Cut) -> None:
        host = self._host
        if cut.cluster_id != host.identity.cluster_id:
            if host.archive is not None:
                host.archive.taken_by = cut.cluster_id
            raise taken(bucket, cut.cluster_id)

    async def _write_next_cut(
        self, bucket: Bucket, pieces: CutIndex, left_out: tuple[Group, ...], wall_ms: int
    ) -> Cut:
        """Create the next cut (cluster snapshot) in the archive.

        Raises:
            Busy, ArchiveUnavailable: The cut was not created, or is not visible yet. The next attempt reads
                the newest cut again.
            ArchiveTaken: Another cluster has created a cut with this number.
        """
        cut = self._build_next_cut(pieces, left_out, wall_ms)
        number = cut.number

        # If this method fails or is cancelled, the cut may exist anyway. A term of 0 makes the next attempt
        # read the newest cut again.
        term = self._term_of_last_read
        self._term_of_last_read = 0
        try:
            await create_cut(bucket, cut)
        except (FileExistsError, ArchiveUnavailable) as error:
            # The write may have succeeded although it was reported as failed. The token tells.
            try:
                existing = await read_cut(bucket, cut_name(number))
            except FileNotFoundError:
                raise ArchiveUnavailable(
                    f"cannot write restore point {number} to the archive {bucket.url}: {error}"
                ) from error
            if existing.token != cut.token:
                self._check_owner(bucket, existing)
                raise Busy(
                    f"restore point {number} already exists in the archive: another attempt wrote it first"
                ) from None
        self._term_of_last_read = term
        self._newest_cut = cut
        return cut

    def _build_next_cut(self, pieces: CutIndex, left_out: tuple[Group, ...], wall_ms: int) -> Cut:
        """Build the record of the next cut (cluster snapshot), without writing it.

        Besides the archived log files, the record says why the cut matters as a restore point. ``precedes``
        names the destructive requests, such as deleting a topic, that are still waiting for a cut. ``era``
        identifies a series of consecutive cuts, of which the archive keeps the last. ``origins`` lists the
        earlier cuts from which topics were restored, which are needed to translate those topics' old offsets.
        """
        host = self._host
        previous_cut = self._newest_cut
        number = 1 if previous_cut is None else previous_cut.number + 1

        waiting_actions = {point.action for point in self._points_of_this_attempt if point.cut is None}
        topics_closed_for_deletion = tuple(
            point.closed_topic_id for point in self._points_of_this_attempt if point.closed_topic_id
        )
        cuts_restored_from = {restore.cut for restore in self._image.restores.values() if not restore.undo}
        next_cut_within_s = int(IDLE_CUT_INTERVAL_S + host.config.archive_interval_ms / 1000)
        cuts_discarded_by_restores = () if previous_cut is None else previous_cut.abandoned
        return Cut(
            number=number,
            token=token_bytes(16),
            cluster_id=host.identity.cluster_id,
            level=host.feature_level,
            kind=RUNNING,
            wall_ms=wall_ms,
            tails=pieces.tails,
            next_s=next_cut_within_s,
            left_out=left_out,
            era=self._choose_era(number, pieces),
            abandoned=cuts_discarded_by_restores,
            precedes=tuple(sorted(waiting_actions)[:_ACTIONS_PER_CUT_MAX]),
            closed=topics_closed_for_deletion,
            origins=tuple(sorted(cuts_restored_from)),
        )

    def _choose_era(self, number: int, pieces: CutIndex) -> int:
        """Return the era of the new cut ``number``.

        An era is a series of consecutive cuts, and the archive keeps the last cut of each era. A new era
        begins if the previous cut has a topic that is now gone, or has to be kept as a restore point.
        """
        previous_cut = self._newest_cut
        previous_pieces = self._cut_index or pieces
        has_lost_topics = bool(previous_pieces.topics - pieces.topics)
        if previous_cut is None or has_lost_topics or previous_cut.number == self._cut_number_to_keep:
            return number
        return previous_cut.era or number

    async def _write_spare_metadata(self, bucket: Bucket, cut: Cut, pieces: CutIndex) -> None:
        """Write a spare copy of the cut's metadata to the archive, if the metadata has changed."""
        index, crc = pieces.end(*METADATA_LOG)
        node = self._host.metadata.replica.node
        if index == self._spare_metadata_index or index != self._image.applied_index:
            return
        data = self._image.snapshot()
        snapshot = LogSnapshot(
            index, self._term_of_last_read, crc, ConfState(), data, leader_time_ms=node.last_leader_time_ms
        )
        with contextlib.suppress(ArchiveUnavailable, ArchiveRefused):  # On failure, the next cut tries again.
            await write_spare(bucket, SpareMetadata(cut.number, snapshot))
            self._spare_metadata_index = index

    async def _scan_archive(self, archive: Archive, pieces: CutIndex) -> None:
        """Check the archive for missing or damaged log files, and remove the objects that no cut needs.

        Args:
            pieces: The log pieces of the newest cut.
        """
        try:
            sizes = await self.retained_cuts.look()
            needed_sizes = pieces.sizes
            # Listing a large archive takes many requests, so a large archive is scanned less often.
            self._scan_interval_factor = max(len(sizes) / TAILS_PER_SCAN_INTERVAL, 1.0)
            self._tail_bytes_kept_for_old_cuts = max(sum(sizes.values()) - sum(needed_sizes.values()), 0)
            # A tail (an archived log file) is lost if the listing lacks it or shows it truncated. Other
            # damage shows only in the contents, so each scan also reads back a few tails.
            self._lost_tails |= {
                tail for tail, size in needed_sizes.items() if sizes.get(tail.name, 0) < size
            }
            for tail in self._scrub.next(needed_sizes):
                if not await pieces.is_tail_intact(tail):
                    self._lost_tails.add(tail)
            with archive.tracking_faults(REMOVALS):
                await self.retained_cuts.remove_old(self._host.metadata.replica.confirm_leadership)
        except RaftlogError as error:
            logger.warning(
                "broker %d: could not remove old restore points from the archive: %s",
                self._host.broker_id,
                error,
            )

    def _forget_lost_tails(self, pieces: CutIndex) -> None:
        """Forget the lost archived log files (tails), so that the next cut saves their contents again."""
        lost = self._lost_tails & set(pieces.tails)
        self._lost_tails = set()
        if lost:
            assert self._host.archive is not None, "lost tails can only be found in an archive"
            self._rewrite(self._host.archive, lost)
            groups = pieces.lose(lost)
            self._positions_in_newest_cut = {
                group: mark for group, mark in self._positions_in_newest_cut.items() if group not in groups
            }

    def _rewrite(self, archive: Archive, lost: set[Tail]) -> None:
        for tail in lost:
            logger.warning(
                "broker %d: %s is damaged or missing: its contents will be saved again",
                self._host.broker_id,
                tail.name,
            )
            archive.losses.add(tail.name, f"{tail.name}, with records that are in no volume yet")
        self._tails_to_rewrite |= lost

    # -- the brokers -----------------------------------------------------------------------------------------

    def _build_archived_request(self, newest: Cut, left_out: int) -> ArchivedRequest:
        """Build the request that notifies brokers that the current cut (cluster snapshot) is in the
        archive.
        """
        kept = self.retained_cuts
        return ArchivedRequest(
            self._term_of_last_read,
            self._attempt,
            newest.number,
            kept.oldest,
            left_out=left_out,
            taken=kept.takeover_cut_number,
        )

    def _participants(self) -> list[int]:
        """Return the brokers that take part in an archive cut (cluster snapshot).

        A broker that has been silent for several election timeouts is left out, because it no longer leads
        any group.

        Raises:
            Busy: A broker has been silent for a shorter time, so it may still be a leader.
        """
        host = self._host
        now_s = self._loop.time()
        brokers = host.image.brokers.keys() | {host.broker_id}
        silent = {
            broker_id
            for broker_id in brokers - {host.broker_id}
            if not (host.peers.is_up(broker_id) and host.liveness.is_heard(broker_id))
        }

        self._silent_since = {broker_id: self._silent_since.get(broker_id, now_s) for broker_id in silent}
        for broker_id, since_s in self._silent_since.items():
            if now_s - since_s < _DEAD_AFTER_TIMEOUTS * host.config.election_timeout_ms / 1000:
                raise Busy(f"cannot take a restore point yet: broker {broker_id} is not responding")
        return sorted(brokers - silent)

    async def _mark_log_positions(
        self, brokers: list[int], term: int
    ) -> tuple[_Leaders, set[Group], set[Group]]:
        """Pause all coordinators, and record the log position (mark) of every Raft group.

        Returns:
            The leader and mark of each group, all groups of the cluster, and the groups that are left out of
            the cut.

        Raises:
            Busy: A group has no leader, or has two.
        """
        attempt = self._attempt
        began_s = self._loop.time()
        twice_last_pause_ms = int(2 * 1000 * self._coordinator_pause_s)
        hold_ms = min(max(twice_last_pause_ms, HOLD_MS), _HOLD_MS_MAX)
        # The coordinators pause for at most ``hold_ms`` while a cluster snapshot is taken. Normally, an
        # attempt that exceeds this limit is retried with twice the limit. A request that is waiting for a
        # restore point has no time for retries, so in that case use the maximum limit from the start.
        if self._is_point_awaited:
            hold_ms = _HOLD_MS_MAX

        try:
            await self._send_to_brokers(dict.fromkeys(brokers, HoldRequest(term, attempt, hold_ms)))
            # Each broker compares this index with its own, and rejects the request if the metadata has
            # changed since.
            metadata_index = self._host.metadata.replica.machine.applied_index
            responses = await self._send_to_brokers(
                dict.fromkeys(brokers, MarkRequest(term, attempt, metadata_index))
            )
            leaders = _find_leaders({broker_id: answer for broker_id, (answer, _) in responses.items()})
            # The metadata group is paused too, so this copy is consistent with the recorded positions.
            self._image = self._host.image.copy()
            topics = self._image.topics.values()
            all_groups = {
                (topic.topic_id, index) for topic in topics for index in range(len(topic.partitions))
            }
            all_groups.add(METADATA_LOG)
            leaderless = all_groups - leaders.keys()
            left_out = self._check_may_omit_partitions(leaderless, self._leaderless_since, "has no leader")
            return leaders, all_groups, left_out
        except BaseException:
            self._abort_attempt(brokers, term)
            raise
        # Record how long the coordinators were paused. Brokers resume them after ``hold_ms`` at the latest.
        finally:
            self._coordinator_pause_s = min(self._loop.time() - began_s, hold_ms / 1000)

    def _abort_attempt(self, brokers: list[int], term: int) -> None:
        """Abort this attempt: tell the brokers to resume their coordinators and to upload nothing more."""
        request = WriteTailRequest(term, self._attempt, (), is_cut=False)
        self._host.spawn(self._notify(brokers, request))

    def _check_may_omit_partitions(
        self, lacking: set[Group], since: dict[Group, float], why: str
    ) -> set[Group]:
        """Check that the cut (cluster snapshot) may be taken without the newest records of the unavailable
        partitions, and return those partitions.

        A partition may be omitted once it has been unavailable for a long time. It may also be omitted if a
        destructive request, such as deleting a topic, cannot wait any longer for its restore point.

        Args:
            lacking: The partitions that have no leader or have a damaged log.
            since: When each of these partitions was first found unavailable. This is updated in place.
            why: What is wrong with them, for the error message.

        Raises:
            Busy: A partition became unavailable only recently, or it belongs to a coordinator. A cut is
                consistent only if it has the decisions of all coordinators.
        """
        now_s = self._loop.time()
        known = {group: since.get(group, now_s) for group in lacking}
        since.clear()
        since.update(known)

        is_urgent = any(
            point.cut is None and now_s >= point.omit_unavailable_from_s
            for point in self._points_of_this_attempt
        )
        patience_s = 0.0 if is_urgent else OMIT_PARTITION_AFTER_S
        for (topic_id, partition), since_s in since.items():
            topic = self._host.image.topic_by_id(topic_id)
            if topic is None or topic.internal or now_s - since_s < patience_s:
                name = "__metadata" if topic is None else topic.name
                raise Busy(f"cannot take a restore point yet: partition {name}/{partition} {why}")
        return lacking

    def _plan_uploads(
        self, pieces: CutIndex, leaders: _Leaders, tails_to_merge: Sequence[Tail]
    ) -> dict[int, list[WantedPiece]]:
        """Return, for each broker id, the log pieces that the broker has to upload.

        Args:
            pieces: The log pieces that the archive already has.
            tails_to_merge: The archived log files (tails) whose contents are to be merged.
        """
        uploads_by_broker: dict[int, list[WantedPiece]] = {}
        from_scratch: set[Group] = set()
        rewritten = set(pieces.groups_in(set(tails_to_merge)))
        pieces_without_merged = pieces.without(set(tails_to_merge)) if tails_to_merge else pieces
        # The cut refers to too many tails. Upload the groups that have data in the older half from scratch,
        # so that those tails become unnecessary.
        if len(pieces.tails) > self._tails_max:
            older_half = set(pieces.tails[: len(pieces.tails) // 2])
            from_scratch = set(pieces.groups_in(older_half))
            # Raise the limit, so that this is repeated only if the number of tails grows further.
            self._tails_max = max(TAILS_MAX, len(pieces.tails))

        for group, (broker_id, mark) in leaders.items():
            # For a group with data in the tails to merge, act as if the archive lacked those tails. The
            # leader then uploads their entries again.
            archived = pieces_without_merged if group in rewritten else pieces
            last_index, last_crc = (0, 0) if group in from_scratch else archived.end(*group)
            previous_mark = self._positions_in_newest_cut.get(group)
            # Request a piece if the archived log does not end at the mark (the log position for this cut).
            # Also request one if the group's term has changed since the previous cut, or that term is
            # unknown. The archive may then have another entry at the same index, which the leader detects
            # from ``last_crc``.
            if last_index != mark.index or previous_mark is None or previous_mark.term != mark.term:
                piece = WantedPiece(*group, last_index, last_crc, archived.snapshot_index(*group))
                uploads_by_broker.setdefault(broker_id, []).append(piece)
        return uploads_by_broker

    async def _request_uploads(
        self, brokers: list[int], term: int, uploads_by_broker: Mapping[int, list[WantedPiece]]
    ) -> tuple[list[tuple[Tail, list[Piece]]], set[Group]]:
        """Tell the brokers to resume their coordinators and upload their archived log files (tails).

        Returns the uploaded tails, and the groups whose logs are damaged.
        """
        # A broker with nothing to upload gets a request too, because the request resumes its coordinators.
        requests = {
            broker_id: WriteTailRequest(
                term,
                self._attempt,
                tuple(uploads_by_broker.get(broker_id, ())),
                is_cut=True,
                archive=self._url,
            )
            for broker_id in brokers
        }
        written: list[tuple[Tail, list[Piece]]] = []
        unreadable: set[Group] = set()
        self._has_begun_upload = True
        try:
            responses = await self._send_to_brokers(requests)
        except RaftlogError:
            self._abort_attempt(brokers, term)
            raise

        for answer, payload in responses.values():
            written += msgspec.msgpack.decode(payload, type=list[tuple[Tail, list[Piece]]])
            unreadable.update(answer.unreadable)
        return written, unreadable

    async def _send_to_brokers(self, requests: Mapping[int, ArchiveRequest]) -> dict[int, tuple[Any, Buffer]]:
        """Send each broker, possibly including this one, its request, and return the responses and their
        payloads.

        Raises:
            RaftlogError: A broker rejected its request or did not respond.
        """
        router = self._host.router

        async def ask(broker_id: int, request: ArchiveRequest) -> tuple[Any, Buffer]:
            if isinstance(request, WriteTailRequest):
                return await router.send_for_payload(broker_id, request, timeout=self._attempt_timeout_s)
            return await router.send_to_broker(broker_id, request, timeout=_RESPONSE_TIMEOUT_S), b""

        answers = await asyncio.gather(*(ask(broker_id, request) for broker_id, request in requests.items()))
        return dict(zip(requests, answers, strict=True))

    async def _notify(self, brokers: Iterable[int], request: ArchiveRequest) -> None:
        """Send the brokers a best-effort notification, ignoring errors."""

        async def tell(broker_id: int) -> None:
            with contextlib.suppress(RaftlogError):
                await self._send_to_brokers({broker_id: request})

        await asyncio.gather(*map(tell, brokers))


def _find_leaders(answers: Mapping[int, MarkResponse]) -> _Leaders:
    """Return the leader of each Raft group, and the log position that it recorded.

    Raises:
        Busy: Two brokers claim to lead the same group.
    """
    leaders: _Leaders = {}
    for broker_id, answer in answers.items():
        for mark in answer.groups:
            group = mark.topic_id, mark.partition
            if group in leaders:
                other_broker_id, _ = leaders[group]
                raise Busy(
                    f"cannot take a restore point yet: brokers {other_broker_id} and "
                    f"{broker_id} both claim to lead the same partition"
                )
            leaders[group] = broker_id, mark
    return leaders
