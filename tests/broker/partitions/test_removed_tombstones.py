"""Every replica that can become the leader knows which tombstones compaction has removed."""

import pytest

from raftlog.broker.partitions.removed_tombstones import removed_tombstones
from tests.broker.archiving.archive_kit import Site
from tests.broker.partitions.partition_kit import Compacted

SETTINGS = {"delete_retention_ms": 1000, "min_cleanable_dirty_ratio": 0.0}


@pytest.mark.slow
def test_the_offset_survives_elections_restarts_and_new_replicas():
    host = Compacted(1, 4, **SETTINGS)
    host.send([(b"gone", b"old"), (b"gone", None)])
    while any(each.key == b"gone" for each in host.consume()):
        host.put(2)
        host.loop.run_for(10)
    leader, (newcomer,) = host.leader_id, host.others()
    host.cluster.kill_broker(leader)
    host.wait(lambda: host.leader_id is not None)
    assert removed_tombstones(host.leader, 1).end == 2
    host.cluster.start_broker(leader)
    host.cluster.exchange_addresses()
    host.alter(newcomer)
    host.wait(host.has_settled)
    host.cluster.kill_broker(newcomer)
    host.cluster.start_broker(newcomer)
    host.cluster.exchange_addresses()
    host.wait(lambda: host.leader_id == newcomer)
    assert removed_tombstones(host.leader, 1).end == 2
    assert removed_tombstones(host.leader, host.count) is None
    host.close()


def test_the_offset_is_committed_before_the_leader_serves_volumes_without_the_tombstone():
    host = Compacted(1, 1, **SETTINGS)
    host.send([(b"gone", b"old"), (b"gone", None)])
    replica, known_at_switch = host.leader, []
    replace = replica.log.volumes.replace

    async def note(volumes, log_start):
        if not any(each.tombstone_count for each in volumes):
            known_at_switch.append(replica.machine.compacted.removed_tombstones_end)
        return await replace(volumes, log_start)

    replica.log.volumes.replace = note
    while not known_at_switch:
        host.put(2)
        host.loop.run_for(10)
    assert known_at_switch[0] == 2
    host.close()


def replica_of(site):
    (broker,) = site.cluster.brokers.values()
    return broker.replicas.by_partition[site.topic_id("prices"), 0]


def delete(site, key):
    async def send(log):
        async with log.producer() as producer:
            await producer.send("prices", None, key=key)

    site.ask(send)


@pytest.mark.slow
@pytest.mark.parametrize("is_shut_down", [False, True], ids=["lost", "shut down"])
def test_the_offset_survives_a_restore_from_the_archive(is_shut_down):
    site = Site(1)
    site.create("prices", cleanup_policy="compact", segment_bytes=64 << 10, **SETTINGS)
    site.write("prices", [0])
    delete(site, b"0")
    while 0 in site.read("prices")[0]:
        site.write("prices", [1, 1, 1], 40_000)
        site.cluster.loop.run_for(10)
    (offset,) = site.write("prices", [2])
    delete(site, b"2")
    site.shut_down() if is_shut_down else site.save()
    site = site.next()
    site.restore()
    site.cluster.loop.run_for(20)
    found = removed_tombstones(replica_of(site), 1)
    assert found.end == 2
    # A shutdown copies the newest records into volumes without compacting them.
    assert site.read("prices")[0].count(2) == 2
    assert found.unneeded_below <= offset + 1, "a new reader sees the value, and so needs its tombstone"
    site.cluster.close()
