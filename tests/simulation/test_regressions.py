"""Bugs that the simulator found, each with only the faults that it needs."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from raftlog.client.cluster import handle
from raftlog.controller.reconcile import Policy
from raftlog.errors import ForeignDataDir
from simulator.checks.history import Outcome
from simulator.run import Verdict, run_once
from simulator.swarm import Profile, draw
from simulator.workloads.pipeline_profile import PipelineProfile
from simulator.workloads.workload import Workload


@pytest.mark.slow
@pytest.mark.parametrize("seed", [5, 11])
def test_failed_disks_do_not_terminate_clients(seed: int) -> None:
    """Seed 3 of the first swarm found that a broker responded with StorageFailed after a failed sync.

    Clients treat that error as final, so consumers ended, and sends failed that another broker would have
    accepted.
    """
    profile = Profile(seed, weights={"failed sync": 1.0}, fault_count=3, gap_seconds=(0.5, 1.0), values=120)
    workload = Workload(profile)
    try:
        history = workload.run()  # raises the error that ended the consumer, if any
    finally:
        workload.close()
    assert workload.nemesis.fault_counts["failed sync"] == 3
    assert any("Input/output error" in line for line in workload.nemesis.fault_log), (
        "no broker wrote to a failing disk, so the test proves nothing"
    )
    assert history.count(Outcome.FAILED) == 0


@pytest.mark.slow
def test_single_slow_worker_reaches_the_end() -> None:
    """In seed 3103871, a single worker paused for ten seconds so often that it did not catch up before the
    timeout."""
    pipeline = PipelineProfile(feeders=3, transactions=16, workers=1, stall=0.4, timeout_ms=(10_000,))
    assert run_once(Profile(3, fault_count=0, values=5, pipeline=pipeline)).verdict is Verdict.GOOD


@pytest.mark.slow
def test_a_lost_broker_that_had_replicas_of_a_deleted_topic_is_removed() -> None:
    profile = Profile(3, weights={"wipe": 1.0}, fault_count=1, values=5, partitions=1, work_seconds=0.001)
    result = run_once(profile)
    assert result.verdict is Verdict.GOOD, result.text
    assert result.faults["forgotten"]


@pytest.mark.slow
def test_disk_contents_are_the_same_in_every_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """In seed 100184, client ids contained the id of the real process. Groups store client ids, so a longer
    or shorter one shifted all later bytes on disk."""

    def contents(pid: int) -> dict[tuple[int, str], bytes]:
        monkeypatch.setattr(os, "getpid", lambda: pid)
        monkeypatch.setattr(handle, "_client_ids", {})
        pipeline = PipelineProfile(partitions=1, feeders=1, transactions=2, workers=1)
        workload = Workload(Profile(7, fault_count=0, values=5, partitions=1, pipeline=pipeline))
        try:
            workload.run()
            disks = workload.cluster.disks
            return {(each, path): disks[each].content(path) for each in disks for path in disks[each].paths()}
        finally:
            workload.close()

    assert contents(7) == contents(1_234_567)


@pytest.mark.quick_cases(0, 1)
@pytest.mark.parametrize("seed", range(5))
def test_no_time_passes_between_choosing_a_quorum_and_killing_the_others(seed: int) -> None:
    """In seed 701, a broker joined while the others were being killed, so a quorum chosen from three brokers
    was no longer a quorum of the four."""
    workload = Workload(Profile(seed, fault_count=0, values=5))
    try:
        cluster, nemesis = workload.cluster, workload.nemesis
        cluster.start()
        nemesis._kill(seed % 3)
        looked = []
        is_quorum = nemesis.reassignments.is_quorum

        def look(brokers: set[int]) -> bool:
            looked.append(cluster.loop.time())
            return is_quorum(brokers)

        nemesis.reassignments.is_quorum = look  # type: ignore[method-assign]
        nemesis.heal_quorum()
        assert cluster.loop.time() == looked[-1]
    finally:
        workload.close()


@pytest.mark.slow
def test_restoring_the_preferred_leader_is_not_a_spurious_election() -> None:
    """In seed 8000158, a clog that outlasted the faults deposed a leader. The controller then restored the
    preferred leader while the final check was counting elections."""
    assert run_once(replace(draw(8_000_158), queue=None)).verdict is Verdict.GOOD


@pytest.mark.slow
def test_a_broker_that_the_metadata_forgot_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A removed broker exits when it learns of its removal, even after all faults are healed, and a new
    broker must join in its place."""
    finish = Workload._finish

    def remove_a_broker_and_finish(workload: Workload) -> None:
        cluster, victim = workload.cluster, 3
        cluster.kill_broker(victim)
        cluster.loop.run_until(lambda: victim in workload.nemesis.reassignments.forgotten(), 60.0)
        cluster.start_broker(victim)
        failure = cluster.brokers[victim].failed
        cluster.loop.run_until(failure.done, 60.0)
        assert isinstance(failure.result(), ForeignDataDir)
        finish(workload)

    monkeypatch.setattr(Workload, "_finish", remove_a_broker_and_finish)
    policy = Policy(replace_after_ms=3_000, brokers=4)
    result = run_once(Profile(0, brokers=4, fault_count=0, values=5, policy=policy))
    assert result.verdict is Verdict.GOOD, result.text
    assert result.faults["joined"] == result.faults["forgotten"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_broker_that_lost_its_file_system_detects_possible_data_loss(seed: int) -> None:
    """A broker once failed to notice that it had lost unsynced writes. Its boot id was unchanged, and its
    record of the failure was lost together with those writes.
    """
    topic = {"segment_bytes": 64 << 10, "flush": "interval", "flush_interval_ms": 5_000}
    faults = {"lost file system": 1.0}
    profile = Profile(seed, weights=faults, fault_count=4, gap_seconds=(0.02, 0.5), values=60, topic=topic)
    result = run_once(profile)
    assert result.verdict is Verdict.GOOD, result.text
    assert result.faults["lost file system"]
