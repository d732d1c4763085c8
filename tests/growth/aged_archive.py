"""Builds an archive whose only partition has as many volumes as years of traffic would leave."""

from hashlib import sha256

import msgspec

from raftlog.archive.cuts import CutIndex, GroupToArchive, write_tail
from raftlog.archive.ownership import save
from raftlog.archive.volumes import volume_name
from raftlog.broker.archiving.volumes.archiver import choose_bundles
from raftlog.model.volume import Volume
from raftlog.record.batch import stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import BATCH, encode_frame
from raftlog.state.partition import PartitionState
from raftlog.storage.config import StorageConfig
from raftlog.storage.volumes.bundles import encode_bundle
from raftlog.storage.volumes.layout import VolumeLayout
from raftlog.storage.volumes.volume_file import encode_header
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Site

TOPIC = "old"
FILLER = bytes(200)
"""The content of the volumes that no test reads."""


def aged_site(volumes, brokers=1, *, readable=(), is_bundled=True):
    """Return a cluster that is ready to be restored from an archive with that many volumes of one record.

    Args:
        readable: the offsets whose volumes are real. Their records have the offset as key and as timestamp.
        is_bundled: if False, the partition lists every volume, as releases before feature level 10 did.
    """
    site = Site(1, brokers)
    site.create(TOPIC, local_retention_bytes=0, segment_bytes=64 << 10)
    topic_id = site.topic_id(TOPIC)
    site.shut_down()
    cut = site.newest()
    snapshot = site.run(site.run(CutIndex.read(site.bucket, cut)).snapshot(topic_id, 0))
    last, time_ms = (snapshot.index, snapshot.term, snapshot.crc), max(snapshot.leader_time_ms, 1)

    def store(volume, data):
        site.store.objects[site.path(volume_name(topic_id, 0, volume))] = data, 0
        return volume

    def filler(offset):
        digest = offset.to_bytes(32, "big")
        return Volume(offset, offset + 1, *last, len(FILLER), digest, 0, 1, 0, offset, True, time_ms), FILLER

    def real(offset):
        batch = stamped(encode_batch([b""], [b"%d" % offset], offset), offset, snapshot.term)
        frame = encode_frame(0, BATCH, snapshot.term, snapshot.index, time_ms, batch)
        layout = VolumeLayout(offset, 4096)
        layout.add(frame, 1, 0)
        end, volume = layout.finish(*last)
        data = encode_header(topic_id, 0) + frame + end
        fields = {"sha256": sha256(data).digest(), "is_archived": True, "last_batch_ms": time_ms}
        return msgspec.structs.replace(volume, **fields), data

    entries = [store(*(real if offset in readable else filler)(offset)) for offset in range(volumes)]
    if is_bundled:
        size = StorageConfig().volumes_per_bundle
        starts = list(choose_bundles(entries, StorageConfig()))
        bundles = [store(*encode_bundle(entries[start : start + size], 0, 0)) for start in starts]
        entries = bundles + entries[len(starts) * size :]
    state = PartitionState.restore(snapshot.data)
    state.next_offset, state.volumes = volumes, tuple(entries)
    aged = msgspec.structs.replace(snapshot, data=state.snapshot(), next_offset=volumes)
    tail, _ = site.run(write_tail(site.bucket, [GroupToArchive(topic_id, 0, aged)]))
    site.run(save(site.bucket, cut.cluster_id, cut.level, [*cut.tails, tail], 0))
    site = site.next(brokers)
    site.store.sorts_listings, site.store.latency = True, (0.001, 0.002)
    return site


def find_leader(site):
    """Return the replica that leads the aged partition, or None."""
    replicas = (each for broker in site.cluster.brokers.values() for each in broker.replicas)
    return next((each for each in replicas if each.log.spec.topic == TOPIC and each.staged is not None), None)


def add_volume(site):
    """Write a record, and wait until the leader has archived it and deleted its segment."""

    async def end_segment():
        leader.end_segment()

    (offset,) = site.write(TOPIC, [0])
    leader = find_leader(site)
    site.cluster.run(end_segment(), node=broker_name(leader.host.broker_id))
    site.cluster.loop.run_until(lambda: leader.log.start_offset > offset, 60.0)


def read_one(site, offset):
    """Return the key of the record at this offset, as a number."""

    async def read(log):
        async with log.consumer(TOPIC) as consumer:
            await consumer.seek((TOPIC, 0), offset)
            async for record in consumer.records(until="end"):
                return int(record.key)
        return None

    return site.ask(read)
