"""The archive steps of a cluster start: restoring from the archive, claiming it, and moving to another
one.
"""

import asyncio
import time
from collections.abc import Collection, Mapping

from raftlog.actors.brokers.broker_processes import RayBrokerProcesses, cancel
from raftlog.actors.cluster.late_disks import RestoreSite
from raftlog.actors.nodes.node_inventory import RayNode
from raftlog.actors.options import FIRST_CALL_TIMEOUT_S
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Cut, newest_readable_cut
from raftlog.archive.open_bucket import NO_ARCHIVE, open_bucket
from raftlog.archive.ownership import check_archive_unused, find_cut, record_archive_move, take
from raftlog.archive.points import last_saved_cut, mark_before_restore
from raftlog.broker.bootstrap.metadata_logs import MetadataLog
from raftlog.broker.recovery.from_archive.archive_claim import ArchiveClaim, Claim
from raftlog.broker.recovery.from_archive.takeover import Takeover
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, ConfigError, DataNotFound, ForeignDataDir
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.state.metadata import MetadataState
from raftlog.storage.identity import Identity
from raftlog.util.commands import shell_command


def now_ms() -> int:
    """Return the wall-clock time in milliseconds since the Unix epoch."""
    return int(time.time() * 1000)


class ClusterArchive:
    """Handles the archive during one attempt to start a cluster.

    Attributes:
        is_restored: True if the cluster was restored from its archive.
        replaced_cluster_id: The id of the cluster that had the archive before this one was restored, or
            empty.
        warnings: Warnings for the user who started the cluster.
        wait_description: A description of what the start is waiting for, or empty if it is not waiting.
        is_watching: Whether the start is checking that the archive is no longer in use.
    """

    def __init__(self, processes: RayBrokerProcesses) -> None:
        self.is_restored = False
        self.replaced_cluster_id = ""
        self.warnings: list[str] = []
        self.wait_description = ""
        self.is_watching = False
        self._processes = processes
        self._takeover_requested = asyncio.Event()
        self._claim = Claim()

    @property
    def _url(self) -> str:
        return str(self._processes.spec.config.get("archive") or "").rstrip("/")

    def _open_folder(self, url: str) -> Bucket:
        return open_bucket(f"{url}/{self._processes.spec.name}")

    @property
    def configured_bucket(self) -> Bucket | None:
        """The cluster's folder in the archive that the start arguments name, or None if they name no
        archive.
        """
        return self._open_folder(self._url) if self._url else None

    async def bootstrap_or_restore(
        self, cluster_id: str, node_of_broker: Mapping[int, RayNode], site: RestoreSite
    ) -> None:
        """Bootstrap the cluster, and restore it from the archive if the archive contains a cut (cluster
        snapshot).

        Args:
            cluster_id: The id of the new cluster.
            node_of_broker: The node of each broker, by broker id.
            site: Prepares the disks for a restore.

        Raises:
            RaftlogError: An archive operation or a broker failed.
        """
        processes = self._processes
        spec = self._processes.spec
        bucket = self.configured_bucket
        newest_cut = None
        if bucket is not None:
            # ``new_id`` is set if the user has asked for a new, empty cluster instead of a restore.
            if spec.new_id:
                await check_archive_unused(bucket, cluster_id)
            newest_cut = await self._find_cut(bucket, cluster_id)

        # To take over is to use the archive without waiting for proof that its previous cluster has stopped.
        # A second start call may have asked for that while this one was looking for the cut.
        take_over = spec.take_over or self._takeover_requested.is_set()
        if bucket is None or newest_cut is None:
            await self._bootstrap_empty(cluster_id, node_of_broker, bucket, take_over=take_over)
            return

        takeover = Takeover(bucket, cluster_id, newest_cut, spec.cut)
        await takeover.prepare()
        # A restore writes a snapshot with the new cluster's id to the archive. If that snapshot is already
        # there, an earlier attempt at this restore was interrupted after it had prepared the disks. Only
        # write the identity files that are missing, which is what ``found`` does.
        if newest_cut.cluster_id == cluster_id:
            await processes.found(node_of_broker, is_restored=True)
        else:
            await site.prepare(cluster_id, node_of_broker)

        cut = await takeover.take(now_ms(), take_over=take_over)
        # The restore goes back in time if the user has asked for that, or if ``cut``, which the takeover has
        # just written, drops its predecessor from the cluster's history. Give the newest saved state a name
        # then, so that the user can undo the restore.
        if spec.replaces_disks or cut.has_abandoned(cut.number - 1):
            await mark_before_restore(bucket, now_ms())

        await processes.restore(node_of_broker, self._url, cut)
        self.is_restored = True
        self.replaced_cluster_id = newest_cut.cluster_id
        # ``cut.missing`` describes the data that the restored snapshot lacks.
        self.warnings += cut.missing

    async def _bootstrap_empty(
        self, cluster_id: str, where: Mapping[int, RayNode], bucket: Bucket | None, *, take_over: bool
    ) -> None:
        """Bootstrap an empty cluster, because there is no cut to restore, and claim its archive."""
        spec = self._processes.spec
        if spec.cut is not None:
            path = "" if bucket is None else bucket.url
            raise DataNotFound(
                f"cannot restore from point {spec.cut}: no archive was given, or the "
                "archive does not contain that restore point",
                path=path,
                hint="",
            )

        await self._processes.found(where)
        if bucket is not None:
            await take(bucket, cluster_id, None, now_ms(), take_over=take_over)

    async def check_may_replace(self, identities: Collection[Identity]) -> None:
        """Check, before a restore replaces the data on the disks, that the archive belongs to the same
        cluster as that data. Otherwise the restore could not be undone.

        Raises:
            ForeignDataDir: The archive belongs to another cluster.
        """
        used_ids = {identity.cluster_id for identity in identities if identity.incarnation}
        bucket = self.configured_bucket
        if not used_ids or bucket is None:
            return

        cuts = await newest_readable_cut(bucket, ""), await last_saved_cut(bucket)
        if used_ids.isdisjoint(cut.cluster_id for cut in cuts if cut is not None):
            raise ForeignDataDir(
                f"cannot restore from {bucket.url}: {self._processes.spec.data_dir} holds the data of "
                f"cluster {min(used_ids)}, but the archive belongs to another cluster",
                hint="check the archive's URL; to restore it anyway, move the brokers' folders away first",
            )

    async def _find_cut(self, bucket: Bucket, cluster_id: str) -> Cut | None:
        """Return the archive's cut (cluster snapshot) to restore from, or None if it has none.

        The cluster that last used the archive may still be running, so ``find_cut`` may first watch the
        archive for up to two minutes. The user can skip that wait with ``take_over``, either in this start or
        in a second start call that arrives during the wait.
        """
        if self._processes.spec.take_over:
            return await find_cut(bucket, cluster_id, has_data=False, take_over=True)

        def report_wait() -> None:
            self.is_watching = True
            self.wait_description = (
                f"a sign of life from the cluster that last used the archive {bucket.url}, for at most two "
                "minutes (if you are sure that it has stopped, repeat the command with --take-over to skip "
                "the wait)"
            )

        self.wait_description = f"the archive {bucket.url} to be read"
        finding = asyncio.create_task(
            find_cut(bucket, cluster_id, has_data=False, take_over=False, on_wait=report_wait)
        )
        takeover_signal = asyncio.create_task(self._takeover_requested.wait())
        try:
            await asyncio.wait((finding, takeover_signal), return_when=asyncio.FIRST_COMPLETED)
            if finding.done():
                return finding.result()
        finally:
            self.wait_description = ""
            self.is_watching = False
            await cancel((finding, takeover_signal))
        # A second start call has asked to take over, so look again without waiting.
        return await find_cut(bucket, cluster_id, has_data=False, take_over=True)

    def skip_takeover_wait(self, url: str) -> None:
        """Take over the archive now, instead of waiting to see whether another cluster still writes to it.

        This has the same effect as starting with ``take_over``. Nothing happens if ``url`` names a different
        archive.
        """
        if url.rstrip("/") == self._url:
            self._takeover_requested.set()

    async def claim(self, cluster_id: str, logs: Collection[MetadataLog]) -> None:
        """Claim the archive for a cluster that is recovering from its own disks.

        Args:
            cluster_id: The id of the cluster.
            logs: The metadata logs on those disks.

        Raises:
            RaftlogError: The archive could not be claimed. See :class:`ArchiveClaim`.
        """
        spec = self._processes.spec
        if spec.cut is not None:
            raise ConfigError(
                f"cannot restore cut={spec.cut} from the archive: {spec.data_dir} already holds the "
                "cluster's data, and a restore does not overwrite it",
                hint="specify an empty data directory, or use "
                f"{shell_command('raftlog archive restore --to POINT', cluster=spec.name)}",
            )

        # Here, ``take_over`` would give the archive to the cluster on these disks, even if it holds another
        # cluster's data. A user who passes the flag to ``raftlog archive restore`` wants the archive's data
        # instead, so the flag is ignored in that case.
        take_over = spec.take_over and not spec.restores
        claim = ArchiveClaim(self._open_folder, cluster_id, logs, take_over=take_over, cluster_name=spec.name)
        if spec.moves_archive:
            self._claim = await claim.move(self._url, now_ms())
        else:
            self._claim = await claim.keep(self._url, now_ms())
        self.warnings += self._claim.warnings

    async def finish_move(self, cluster_id: str, client: ClusterClient) -> None:
        """Commit the new archive URL to the metadata, if this start moves the archive. The brokers must be
        running.

        Raises:
            RaftlogError: The brokers rejected the change, or did not respond.
        """
        command, former_bucket, _ = self._claim
        if command is None:
            return

        payload = (MetadataState.codec.encode(command),)
        await client.call_leader(
            client.metadata_view, MetadataCommandRequest(), payload, timeout=FIRST_CALL_TIMEOUT_S
        )
        try:
            if former_bucket is not None:
                await record_archive_move(former_bucket, cluster_id, command.url or NO_ARCHIVE, now_ms())
        except (ArchiveUnavailable, ArchiveRefused) as error:
            self.warnings.append(
                f"could not record in the old archive that the cluster has left it: {error.message}"
            )
