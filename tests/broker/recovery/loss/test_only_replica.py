"""When a partition's only replica is damaged, it keeps serving its intact records and reports the missing
ones.
"""

import pytest

from raftlog.broker.recovery.forced.loss_assessment import DataLoss
from raftlog.config import TopicConfig
from raftlog.record.frame import FrameHeader
from raftlog.storage.journal.format import FILE_HEADER_BYTES, RECORD_HEADER_BYTES, RecordKind, record_head
from raftlog.storage.journal.scan import scan_journal
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES
from simulator.environment.disk import CrashMode
from tests.broker.bootstrap.bootstrap_kit import recover
from tests.broker.host_kit import Host
from tests.broker.hosting.hosting_kit import (
    check,
    damage,
    evict,
    filled,
    forget_indexes,
    paths_of,
    read_all,
    restart,
)


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["found by a reader", "found at the start"])
def test_a_damaged_sole_replica_can_still_be_read_and_written(is_running: bool) -> None:
    host = filled(21, brokers=1)
    evict(host, 0)
    damage(host, 0, 0.3, 0.8)
    if not is_running:
        host.cluster.kill_broker(0)
        forget_indexes(host, 0)
        host.cluster.start_broker(0)
        assert host.cluster.brokers[0].store.damaged
    host.wait(lambda: host.leader_id == 0)
    host.produce(20)
    check(host, least=2)
    restart(host, 0)
    host.wait(lambda: host.leader_id == 0)
    host.produce(20)
    check(host, least=2)
    offsets, missing = read_all(host)
    host.leader.configure(TopicConfig(unclean_leader_election=True))
    assert read_all(host) == (offsets, []), (
        "with unclean_leader_election, missing records should be skipped without an error"
    )
    assert missing
    host.close()


@pytest.mark.quick_cases("header-middle")
@pytest.mark.parametrize("which", [0, 2, -1], ids=["first", "middle", "last"])
@pytest.mark.parametrize("what", ["file", "header", "end", "all but the header"])
def test_a_lost_segment_does_not_affect_the_other_segments(which: int, what: str) -> None:
    host = filled(22, brokers=1)
    path = paths_of(host, 0)[which]
    host.cluster.kill_broker(0)
    disk = host.cluster.disks[0]
    kept = disk.content(path)
    if what == "file":
        del disk._nodes[path]
    else:
        size = len(kept)
        cut = {"header": kept[:20] + b"?" + kept[21:], "end": kept[: size // 2]}
        disk.put(path, cut.get(what, kept[:SEGMENT_HEADER_BYTES]))
    host.cluster.start_broker(0)
    for _ in range(2):
        host.wait(lambda: host.leader_id == 0)
        host.produce(20)
        check(host, least=0 if what == "header" else 1)
        restart(host, 0)
    host.close()


@pytest.mark.slow
def test_raftlog_recover_keeps_a_damaged_replica() -> None:
    """Two of three replicas are lost, and the third is damaged.

    The first recovery only reports the damage, which the broker skips at its next start. After a second
    recovery, the replica becomes the leader and serves its intact records.
    """
    host = filled(23)
    damage(host, 0, 0.3, files=slice(0, 1))
    path = paths_of(host, 0)[0]
    for broker_id in list(host.cluster.brokers):
        host.cluster.kill_broker(broker_id)
    del host.cluster.disks[0]._nodes[path.removesuffix(".seg") + ".idx"]
    # Disable the simulator's invariant checks, because two brokers are lost on purpose.
    host.cluster.loop.on_step = None
    for broker_id in (1, 2):
        del host.cluster.disks[broker_id]
    (group,) = recover(host).groups
    assert group.data_loss is DataLoss.DAMAGED
    host.cluster.start_broker(0)
    store = host.cluster.brokers[0].store
    assert store.damaged
    host.wait(lambda: not store.damaged)
    host.cluster.stop_broker(0)
    (group,) = recover(host).groups
    assert group.data_loss is DataLoss.CUT
    host.cluster.start_broker(0)
    host.wait(lambda: host.leader_id == 0)
    host.produce(5)
    check(host, least=1)
    host.close()


def drop_entries(host: Host, replica_id: int, indexes: set[int]) -> None:
    """Rewrite the stopped broker's journal without some entries, as a bug in an earlier release could."""
    disk = host.cluster.disks[0]
    scan = host.cluster.run(scan_journal(disk, None))
    (file,) = scan.files
    parts = [disk.content(file.path)[:FILE_HEADER_BYTES]]
    position = file.base
    for record in file.records():
        body = bytes(record.body)
        is_entry = (record.replica_id, record.kind) == (replica_id, RecordKind.ENTRY)
        if is_entry and FrameHeader(body).index in indexes:
            continue
        if record.kind == RecordKind.SYNC_MARK:
            body = position.to_bytes(8, "big")
        parts += [record_head(position, record.kind, record.replica_id, body), body]
        position += RECORD_HEADER_BYTES + len(body)
    disk.put(file.path, b"".join(parts))


def test_a_sole_replica_handles_entries_that_an_earlier_release_dropped_from_the_journal() -> None:
    host = Host(24, 1)
    host.produce(12, size=500)
    replica_id = host.replica(0).replica_id
    host.cluster.cut_power(0, CrashMode.ALL)
    # Disable the simulator's invariant checks, because entries are lost on purpose.
    host.cluster.loop.on_step = None
    drop_entries(host, replica_id, {5, 6, 9})
    host.cluster.start_broker(0)
    (error,) = host.cluster.brokers[0].store.damaged.values()
    assert "entry 7 in the journal does not follow entry 4" in str(error)
    for _ in range(2):
        host.wait(lambda: host.leader_id == 0)
        host.produce(20)
        check(host, least=3)
        restart(host, 0)
    host.close()
