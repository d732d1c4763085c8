"""Helpers that start a simulated cluster from its disks, with the archive steps of ``raftlog start``."""

from typing import Any

from msgspec.structs import replace

from raftlog.archive.ownership import record_archive_move
from raftlog.broker.bootstrap.metadata_logs import read_metadata_log
from raftlog.broker.recovery.from_archive.archive_claim import ArchiveClaim, Claim
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Site


def claim(site: Site, *, take_over: bool = False, **changes: Any) -> ArchiveClaim:
    cluster, logs = site.cluster, []
    for broker_id, disk in cluster.disks.items():
        logs.append(cluster.run(read_metadata_log(disk)))
        cluster.disks[broker_id] = disk.kill()
    logs = [replace(log, **changes) for log in logs]
    return ArchiveClaim(site.folder, cluster.plan.cluster_id, logs, take_over=take_over)


def start(site: Site, found: Claim, url: str) -> None:
    """Start the brokers with the archive at ``url``, as the metadata actor does.

    If ``found`` says that the archive has moved, record the move in the metadata and in the old archive.
    """
    cluster = site.cluster
    cluster.config = cluster.config.model_copy(update={"archive": url or None})
    cluster.start_all()
    if found.move is not None:
        cluster.run(cluster.brokers[0].metadata.call(found.move), node=broker_name(0))
    if found.left is not None:
        site.run(record_archive_move(found.left, cluster.plan.cluster_id, url or "none", 0))
    site.url, site.bucket = url, site.folder(url)


def copy(site: Site, to: str) -> None:
    objects = site.store.objects
    objects.update({name.replace("a/", f"{to}/", 1): each for name, each in objects.items()})
