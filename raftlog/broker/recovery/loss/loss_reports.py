"""Keeps the metadata's record of each partition's losses up to date (see ``model/consents.py``).

The leader of a partition reports the ranges that are skipped without a consent, and the transactions that a
loss has aborted. It also removes each consent that is no longer needed, so that it cannot cover a later
fault.
"""

import logging
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.metadata_service import MetadataService
from raftlog.broker.partitions.assigned_replica import AssignedReplica
from raftlog.broker.partitions.host import PartitionHost
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.task_finder import batches_of
from raftlog.errors import DamagedData, RaftlogError
from raftlog.model.consents import (
    ABORTED,
    ACCEPTED,
    POWER,
    REPORTED,
    KnownLoss,
    covers,
    name_ranges,
    ranges_of,
    skip_report,
)
from raftlog.model.runs import Runs
from raftlog.record.control import ANY_PRODUCER_ID
from raftlog.state.aborted import UnmarkedAbort
from raftlog.state.metadata_commands import ChangeKnownLosses
from raftlog.storage.segments.segment import batch_fields

logger = logging.getLogger("raftlog.broker")

_READ_BYTES: Final = 1 << 20
_BACKOFF_MAX_MS: Final = 3_600_000
"""The longest time between two attempts to read a lost range. Each attempt may scan a whole segment."""


class _Backoff(NamedTuple):
    """Says when a leader first saw these losses, and when it tries again to read their ranges."""

    losses: object
    since_ms: int
    retry_at_ms: int


class LossReports:
    """Reviews the losses of the partitions that one broker leads."""

    def __init__(self, host: PartitionHost, metadata: MetadataService, replicas: ReplicaTable) -> None:
        self._host = host
        self._metadata = metadata
        self._replicas = replicas
        self._backoffs: dict[int, _Backoff] = {}

    async def review(self) -> None:
        """Report the new losses of the partitions that this broker leads, and remove the stored losses that
        no longer apply (have lapsed). A step that fails is repeated by the next call.
        """
        host = self._host
        if not host.is_in_contact_with_metadata_leader:
            return

        for replica_id in self._backoffs.keys() - self._replicas.by_id.keys():
            del self._backoffs[replica_id]

        # Only a leader has a staged state. An idle broker runs this often, so it avoids ``is_serving``.
        leaders = [replica for replica in self._replicas.by_partition.values() if replica.staged is not None]
        for replica in leaders:
            try:
                await self._review_partition(replica)
            # FileNotFoundError means that the replica was deleted in the meantime.
            except (RaftlogError, FileNotFoundError) as error:
                logger.warning("the losses of %s cannot be reviewed now: %s", replica.name, error)

    async def _review_partition(self, replica: AssignedReplica[Any]) -> None:
        """Report a partition's new losses, and now and then check whether its lost ranges are readable
        again.
        """
        spec = replica.log.spec
        known_losses = self._host.image.known_losses_of(spec.topic_id, spec.partition)
        await self._report_new_losses(replica, known_losses)

        archive_faults = replica.archive_faults if isinstance(replica, PartitionReplica) else frozenset()
        if (known_losses or archive_faults) and self._is_recheck_due(replica, (known_losses, archive_faults)):
            await self._remove_lapsed(replica, known_losses)
            for start, end in archive_faults:
                if isinstance(replica, PartitionReplica) and await self._is_readable(replica, start, end):
                    replica.archive_faults -= {(start, end)}

    async def _report_new_losses(
        self, replica: AssignedReplica[Any], known_losses: Sequence[KnownLoss]
    ) -> None:
        """Store a report in the metadata for each loss of this partition that is not among the
        ``known_losses`` ones.

        A loss is a range of offsets that readers skip, or a transaction that counts as aborted because of
        such a range.
        """
        wall_ms = self._host.wall_ms()
        # The log may lack ranges that no reader has come to yet. ``skipped`` has those that readers have
        # actually skipped since the last report.
        lost = _lost_ranges(replica)
        skipped = replica.unreported_skipped_ranges if isinstance(replica, PartitionReplica) else frozenset()
        if not (lost or skipped or known_losses):
            return

        await self._store_reports(_find_unreported(replica, known_losses, lost, skipped), wall_ms)

        if isinstance(replica, PartitionReplica):
            # Remove only the ranges that were handled above, because readers may have skipped more in the
            # meantime.
            replica.unreported_skipped_ranges -= skipped

    async def _store_reports(self, new: list[tuple[KnownLoss, str]], wall_ms: int) -> None:
        """Store each new loss with its report."""
        if new:
            await self._metadata.call(ChangeKnownLosses(tuple(new), (), wall_ms))

    def _is_recheck_due(self, replica: AssignedReplica[Any], losses: object) -> bool:
        now_ms = self._host.now_ms()
        last = self._backoffs.get(replica.replica_id)
        if last is None or last.losses != losses:
            last = _Backoff(losses, now_ms, now_ms)
        if now_ms < last.retry_at_ms:
            return False
        # The longer the same losses have lasted, the less often they are checked.
        backoff_ms = min((now_ms - last.since_ms) // 4, _BACKOFF_MAX_MS)
        self._backoffs[replica.replica_id] = last._replace(retry_at_ms=now_ms + backoff_ms)
        return True

    async def _remove_lapsed(self, replica: AssignedReplica[Any], known: Sequence[KnownLoss]) -> None:
        """Remove the parts of the ``known`` losses that no longer apply from the metadata."""
        log = replica.log
        damage = self._host.store.damage
        for segment in [log.segment_of(index) for index in sorted({part.base_index for part in log.missing})]:
            if not damage.is_damaged(segment):
                await damage.recheck_missing(log, segment)

        # A loss that has shrunk is removed, and its remaining parts are added as new ones.
        remains = [part for loss in known for part in await self._find_remains(replica, loss)]
        removed = tuple(loss for loss in known if loss not in remains)
        if removed:
            added = tuple((loss, "") for loss in remains if loss not in known)
            await self._metadata.call(ChangeKnownLosses(added, removed, self._host.wall_ms()))

    async def _find_remains(self, replica: AssignedReplica[Any], loss: KnownLoss) -> list[KnownLoss]:
        """Return the parts of a known loss that the metadata still has to keep."""
        if loss.kind == POWER:
            # The election is over. If this leader's offset gap is not committed, the next one has to repeat
            # it.
            return [loss] if isinstance(replica, PartitionReplica) and replica.is_leaving_gap else []
        if loss.end <= _first_offset(replica):
            # A replica that cannot start does not know that the records are deleted, so it needs the consent
            # for as long as the leader's log has the damaged entries too.
            skipped = Runs(part.span(replica.log.spec) for part in replica.log.missing)
            return [loss] if loss.kind == ACCEPTED and skipped.overlaps(loss.start, loss.end) else []
        if loss.kind == ABORTED:
            return [loss]

        remains = Runs([(loss.start, loss.end)])
        for start, end in list(_lost_ranges(replica).missing(loss.start, loss.end)):
            if await self._is_readable(replica, start, end):
                remains.remove(start, end)
        return [replace(loss, start=start, end=end) for start, end in remains]

    async def _is_readable(self, replica: AssignedReplica[Any], start: int, end: int) -> bool:
        """Read a range that the replica does not skip. If that fails, the repair starts, and uses the
        consent.
        """
        if not isinstance(replica, PartitionReplica):
            return not self._host.store.damage.has_damage(replica.replica_id)
        offset = max(start, replica.first_offset)
        try:
            while offset < end and (batches := list(batches_of(await replica.read(offset, _READ_BYTES)))):
                offset, _ = batch_fields(*batches[-1])
        except DamagedData as error:
            if self._host.archive is not None:  # Otherwise the next attempt would get the same cached bytes.
                self._host.archive.chunks.forget(str(error.details.get("path")))
            return False
        return True


def _first_offset(replica: AssignedReplica[Any]) -> int:
    return replica.first_offset if isinstance(replica, PartitionReplica) else replica.log.first_index


def _lost_ranges(replica: AssignedReplica[Any]) -> Runs:
    log = replica.log
    first = _first_offset(replica)
    spans = [*(part.span(log.spec) for part in log.missing), *log.missing_ranges()]
    return Runs((start, end) for start, end in spans if end > first)


def _find_unreported(
    replica: AssignedReplica[Any], known: Sequence[KnownLoss], lost: Runs, skipped: frozenset[tuple[int, int]]
) -> list[tuple[KnownLoss, str]]:
    """Return each loss that is not among the ``known`` ones, together with its report.

    Args:
        lost: The ranges that the log lacks.
        skipped: The lost ranges that readers have skipped since the last report.
    """
    spec = replica.log.spec
    reported = ranges_of(known, ACCEPTED, REPORTED)
    unreported: list[tuple[KnownLoss, str]] = []
    # Internal topics, and topics with ``unclean_leader_election``, skip every lost range without a user's
    # consent, so all of those ranges are reported.
    skips_all = not isinstance(replica, PartitionReplica) or replica.settings.unclean_leader_election
    for start, end in Runs(skipped.union(lost if skips_all else ())):
        if not covers(reported, max(start, _first_offset(replica)), end):
            report = skip_report(spec.topic, spec.partition, start, end, is_internal=spec.internal)
            unreported.append((KnownLoss(spec.topic_id, spec.partition, REPORTED, start, end), report))

    if isinstance(replica, PartitionReplica):
        aborts = _find_aborts(replica, Runs([*lost, *reported]))
        unreported += [
            (loss, text) for loss, text in aborts if loss not in known and loss.end > replica.first_offset
        ]
    return unreported


def _find_aborts(replica: PartitionReplica, lost: Runs) -> Iterator[tuple[KnownLoss, str]]:
    """Yield each transaction that counts as aborted because of the lost ranges, together with its report."""
    spec = replica.log.spec
    for start, end in lost:
        for abort in replica.machine.aborted_in(start, end):
            if isinstance(abort, UnmarkedAbort) and abort.producer_id != ANY_PRODUCER_ID:
                yield (
                    KnownLoss(spec.topic_id, spec.partition, ABORTED, abort.first_offset, abort.end_offset),
                    f"{spec.topic}[{spec.partition}] has lost records from offset {abort.end_offset} on, so "
                    f"the transaction of producer {abort.producer_id} counts as aborted at "
                    f"{name_ranges([abort[1:]])}, although it may have committed in other partitions",
                )
