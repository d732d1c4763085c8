"""A broker that starts on an old copy of its data directory stops before it can lose records."""

import pytest

from raftlog.broker.bootstrap.metadata_logs import check_no_old_copies, read_metadata_log
from raftlog.broker.recovery.forced.forced_recovery import examine, force_recovery
from raftlog.broker.replication.old_copies import SAVE_INTERVAL_S
from raftlog.errors import DamagedData, DataDirError
from raftlog.storage.outdated import mark_outdated
from raftlog.storage.witnessed import JournalPosition, Witnessed
from tests.broker.bootstrap.bootstrap_kit import recover
from tests.broker.host_kit import Host


def run_without_invariants(seed: int, **topic: str) -> Host:
    host = Host(seed, topic=topic)
    host.produce(5)
    host.wait(host.is_equal)
    # Disable the simulator's invariant checks, which do not allow a disk to return to an older state.
    host.loop.on_step = None
    return host


@pytest.mark.quick_cases("while running")
@pytest.mark.parametrize("copied", ["while running", "while stopped"])
def test_an_old_copy_forms_no_majority_with_a_replica_that_is_behind(copied: str) -> None:
    host = run_without_invariants(1)
    cluster, ahead, (behind, restored) = host.cluster, host.leader_id, host.followers()
    if copied == "while stopped":
        cluster.stop_broker(restored)
    copy = cluster.disks[restored].copy()
    if copied == "while stopped":
        cluster.start_broker(restored)
        host.wait(host.is_equal)
    cluster.network.cut(f"broker-{ahead}", f"broker-{behind}", both=True)
    host.produce(20)
    host.loop.run_for(2.0)
    assert host.replica(behind).node.last_index < host.replica(restored).node.last_index
    cluster.kill_broker(ahead)
    cluster.kill_broker(restored)
    cluster.network.heal()
    cluster.disks[restored] = copy
    cluster.start_broker(restored)
    host.loop.run_for(10.0)
    assert host.leader_id is None
    assert "old snapshot or copy" in str(cluster.brokers[restored].failed.result())

    # The copy stays rejected even when the broker that detected it is no longer running.
    cluster.kill_broker(restored)
    cluster.kill_broker(behind)
    with pytest.raises(DamagedData, match="start the broker with an empty directory"):
        cluster.start_broker(restored)
    cluster.start_broker(behind)
    cluster.start_broker(ahead)
    assert len(host.consume()) == 25
    host.close()


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["commit", "interval"])
def test_a_broker_that_keeps_its_disk_is_never_mistaken_for_a_copy(flush: str) -> None:
    host = Host(2, topic={"flush": flush})
    cluster = host.cluster
    for end in (cluster.stop_broker, cluster.kill_broker, cluster.cut_power):
        host.produce(5)
        host.loop.run_for(0.5)
        end(0)
        cluster.start_broker(0)
        host.wait(host.is_equal)
        host.loop.run_for(2.0)
        assert not cluster.brokers[0].failed.done()
    host.close()


@pytest.mark.slow
def test_a_backup_of_the_whole_cluster_can_be_restored() -> None:
    host = run_without_invariants(3)
    cluster = host.cluster
    for each in range(3):
        cluster.stop_broker(each)
    backup = {each: disk.copy() for each, disk in cluster.disks.items()}
    cluster.start_all()
    host.loop.run_for(5.0)
    for each in range(3):
        cluster.stop_broker(each)
    cluster.disks.update(backup)
    cluster.start_all()
    host.loop.run_for(5.0)
    assert not any(broker.failed.done() for broker in cluster.brokers.values())
    assert host.leader_id is not None
    host.close()


def check_disks(cluster, *broker_ids: int) -> None:
    """Compare copies of these disks, as a start of the cluster does."""
    logs = {each: cluster.run(read_metadata_log(cluster.disks[each].copy())) for each in broker_ids}
    check_no_old_copies(logs, "/data")


@pytest.mark.quick_cases("stop")
@pytest.mark.parametrize("end", ["stop", "crash"])
def test_an_old_copy_cannot_outvote_the_current_disk_after_all_brokers_have_restarted(end: str) -> None:
    host = run_without_invariants(1)
    cluster, current, (behind, restored) = host.cluster, host.leader_id, host.followers()
    copy = cluster.disks[restored].copy()
    cluster.stop_broker(behind)
    host.produce(20)
    host.loop.run_for(1.0 if end == "stop" else SAVE_INTERVAL_S + 1.0)
    for each in (restored, current):
        (cluster.stop_broker if end == "stop" else cluster.cut_power)(each)
    check_disks(cluster, 0, 1, 2)

    cluster.disks[restored] = copy
    with pytest.raises(DataDirError, match=f"broker-{restored} in /data .*move that folder away"):
        check_disks(cluster, 0, 1, 2)

    check_disks(cluster, behind, current)
    cluster.start_broker(behind)
    cluster.start_broker(current)
    assert len(host.consume()) == 25

    # The copy is also rejected if its node joins later.
    cluster.start_broker(restored)
    host.wait(cluster.brokers[restored].failed.done)
    host.close()


def interrupt_recovery(cluster) -> None:
    """Begin a recovery, and end it once the first Raft group has its new timeline."""

    def report(step: str) -> None:
        if "continues on" in step:
            raise InterruptedError

    stores, disks, loss = cluster.run(examine({str(each): disk for each, disk in cluster.disks.items()}))
    with pytest.raises(InterruptedError):
        cluster.run(force_recovery(loss, stores, disks, 0, report), node="recover")
    cluster.disks.update({each: disk.kill() for each, disk in disks.items()})


@pytest.mark.quick_cases("moments")
@pytest.mark.parametrize("different", ["moments", "runs", "runs, and rejected", "runs, and interrupted"])
def test_a_recovery_continues_from_the_newest_of_several_snapshots(different: str) -> None:
    host = run_without_invariants(2)
    cluster = host.cluster
    snapshots = {}
    for each in range(3):
        host.produce(5)
        host.loop.run_for(SAVE_INTERVAL_S + 1.0)
        snapshots[each] = cluster.disks[each].copy()
        if different != "moments":
            for broker_id in range(3):
                cluster.stop_broker(broker_id)
            cluster.start_all()
    for each in range(3):
        cluster.kill_broker(each)
    cluster.disks.update(snapshots)
    with pytest.raises(DataDirError, match=r"broker-0, broker-1 in /data .*raftlog recover"):
        check_disks(cluster, 0, 1, 2)
    if different == "runs, and rejected":
        cluster.run(mark_outdated(snapshots[0], "another broker has said so"))
    if different == "runs, and interrupted":
        interrupt_recovery(cluster)

    assert recover(host).old_copies == (0, 1)
    check_disks(cluster, 0, 1, 2)
    cluster.start_all()
    host.produce(5)
    host.wait(host.is_equal)
    assert len(host.consume()) == 25
    assert not any(broker.failed.done() for broker in cluster.brokers.values())
    host.close()


def test_a_position_from_before_a_known_loss_proves_nothing() -> None:
    witnessed = Witnessed(shortened_in=5)
    assert not witnessed.is_contradicted_by(JournalPosition(4, 900), journal_end=800)
    assert witnessed.is_contradicted_by(JournalPosition(5, 900), journal_end=800)
    assert not witnessed.is_contradicted_by(JournalPosition(5, 800), journal_end=800)
