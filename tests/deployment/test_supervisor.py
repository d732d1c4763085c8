"""The rules by which the supervisor deploys, restarts and stops programs, in virtual time."""

import itertools

import pytest

from raftlog.client.admin.health.deployments import deployment_problems
from raftlog.deployment import packages, supervisor
from raftlog.errors import (
    ConfigError,
    DeployInProgress,
    DeploymentsUnavailable,
    UnknownDeployment,
)


@pytest.fixture
def running(deployments):
    """Version 1 of "app" is running."""
    assert deployments.deploy("works").outcome == "succeeded"
    return deployments


def problems(deployments):
    return [each.what for each in deployment_problems(deployments.call("statuses"), "default")]


@pytest.mark.slow
def test_a_new_version_takes_over_and_an_unchanged_one_does_nothing(running):
    assert running.deploy("works", code="two", replicas=2).outcome == "succeeded"
    running.until(lambda: running.ray.working() == [2, 2])
    running.loop.run_for(2)
    status, stored = running.status(), running.stored().copy()
    assert (status.state, status.version, status.running, status.replicas) == ("running", 2, 2, 2)
    assert [(loop.group, loop.succeeded > 0) for loop in status.loops] == [("app", True)]
    ticket = running.start_deploy("works", code="two", replicas=2)
    assert (ticket.version, ticket.is_changed, running.stored()) == (2, False, stored)
    assert problems(running) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("behaviour", "cause"),
    [
        ("exits", "FileNotFoundError: weights.bin"),
        ("loads_for_ever", "not ready within 10 s: its loops are still loading"),
        ("unplaced", "not ready within 10 s: Ray has not started its job"),
    ],
)
def test_a_version_that_does_not_start_leaves_the_old_job_alone(running, behaviour, cause):
    (old,) = running.ray.live()
    version = running.deploy(behaviour, timeout_s=10)
    assert (version.outcome, version.has_opened_gate) == ("failed", False)
    assert cause in version.error
    running.until(lambda: running.ray.live() == [old])
    assert old.is_working
    assert running.status().last_failure.error.startswith("version 2 did not start: ")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("behaviour", "cause"),
    [
        ("raises", "calls of group app failed, and none succeeded within 30 s: ValueError: broken"),
        ("poisons", "dead letters, and no record succeeded: ValueError: poison"),
        ("crashes", "killed by signal 9"),
    ],
)
def test_the_old_version_returns_if_the_new_one_fails_after_the_handover(running, behaviour, cause):
    version = running.deploy(behaviour)
    assert (version.outcome, version.has_opened_gate) == ("failed", True)
    assert cause in version.error
    running.until(lambda: running.ray.working() == [1], 10)
    assert running.status().restarts == 0


@pytest.mark.slow
def test_a_version_without_records_is_confirmed_after_thirty_seconds(running):
    running.start_deploy("idle")
    running.until(lambda: running.ray.working() == [2])
    since = running.loop.time()
    assert running.outcome(2).outcome == "succeeded"
    assert 29 <= running.loop.time() - since <= 34


@pytest.mark.slow
def test_a_success_during_the_withdrawal_prevents_the_rollback(running):
    assert running.deploy("succeeds_late").outcome == "failed"
    running.until(lambda: running.ray.working() == [2], 10)


@pytest.mark.slow
@pytest.mark.parametrize(("last_state", "current"), [("ended", 1), ("stopping", 2)])
def test_a_slow_exit_prevents_the_rollback_only_if_a_loop_had_not_ended(running, last_state, current):
    running.start_deploy("raises")
    running.until(lambda: running.ray.working() == [2])
    (job,) = running.ray.live()
    if last_state == "stopping":
        job.gated.end = lambda: None
    end, job.end = job.end, lambda *_: None
    running.until(lambda: job.gated.state == last_state)
    running.loop.run_for(1)
    job.tick = lambda: None  # The program sends no more reports, but Ray still lists it as running.
    running.loop.run_for(15)
    end("succeeded", None)
    assert running.outcome(2).outcome == "failed"
    assert running.declaration().current == current


@pytest.mark.slow
def test_a_version_that_ran_unobserved_is_not_rolled_back(running):
    running.start_deploy("idle")
    running.until(lambda: running.ray.working() == [2])
    running.kill_supervisor()
    running.ray.jobs.clear()  # the whole Ray cluster is lost
    running.start_supervisor()
    assert "may have processed records" in running.outcome(2).error
    running.until(lambda: running.ray.working() == [2], 10)


@pytest.mark.slow
def test_a_loop_that_does_not_stop_is_killed_after_thirty_seconds(deployments):
    deployments.deploy("ignores_stop")
    deployments.start_deploy("works")
    deployments.until(lambda: deployments.declaration().rollout.phase == "handing_over")
    since = deployments.loop.time()
    deployments.until(lambda: deployments.ray.working() == [2])
    assert 29 <= deployments.loop.time() - since <= 33


@pytest.mark.slow
def test_stop_first_stops_the_old_version_and_brings_it_back_after_a_failure(running):
    running.start_deploy("exits", stop_first=True)
    running.until(lambda: len(running.ray.submitted) == 2)
    assert [each.job.version for each in running.ray.live()] == [2]
    assert running.outcome(2).outcome == "failed"
    running.until(lambda: running.ray.working() == [1])
    assert running.deploy("gateless", stop_first=True).outcome == "succeeded"
    assert (running.ray.working(), running.status().state) == ([3], "running")


@pytest.mark.slow
def test_a_second_deploy_is_rejected_unless_it_replaces_the_first(running):
    running.start_deploy("raises", code="same")
    assert not running.start_deploy("raises", code="same").is_changed
    stored = running.package_ids()
    with pytest.raises(DeployInProgress, match="version 2 of 'app'"):
        running.start_deploy("raises")
    assert running.package_ids() == stored
    running.until(lambda: running.ray.working() == [2])
    assert running.deploy("works", replaces=True).outcome == "succeeded"
    assert running.outcome(2).error == "version 3 was deployed in its place"


@pytest.mark.slow
def test_a_repeated_request_changes_nothing(running):
    running.deploy("works")
    running.deploy("works")
    for _ in range(2):
        assert running.call("rollback", "app", None, 60, False, False, "the same request").version == 2
        assert running.outcome(2).outcome == "succeeded"
        running.restart_supervisor()
    assert running.ray.working() == [2]


@pytest.mark.slow
def test_the_backoff_doubles_up_to_five_minutes_and_is_reset(running):
    running.ray.behaviour_override = "exits"
    running.ray.kill_programs()
    backoffs = {}
    while len(backoffs) < 11:
        running.loop.run_for(1)
        backoffs |= {run.attempt: run.backoff_s for run in running.declaration().runs if run.backoff_s}
    assert list(backoffs.values()) == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    gaps = [after - before for (before, _), (after, _) in itertools.pairwise(running.ray.submitted[1:])]
    assert all(
        wanted <= gap <= wanted + 7 for gap, wanted in zip(gaps, [*backoffs.values()][1:], strict=False)
    )
    assert problems(running) == [
        "deployment app is down, with 0 of 1 replicas running (FileNotFoundError: weights.bin)"
    ]
    # Ray's job table does not grow. The oldest job is deleted shortly after the newest one has failed.
    running.until(lambda: len(running.ray.jobs) == 2, 5)
    running.ray.behaviour_override = None
    running.until(running.ray.working)
    running.loop.run_for(120)
    running.ray.kill_programs()
    running.until(running.ray.working, 8)


@pytest.mark.slow
def test_a_failed_loop_restarts_its_program_but_failing_calls_do_not(deployments):
    assert deployments.deploy("loop_fails").outcome == "failed"
    deployments.ray.behaviour_override = "raises"
    deployments.until(lambda: deployments.declaration().restarts == 1, 10)
    assert deployments.status().last_failure.error == "OSError: the loop has failed"
    deployments.loop.run_for(60)
    assert (deployments.status().restarts, len(deployments.ray.live())) == (1, 1)


@pytest.mark.slow
def test_three_runs_with_only_dead_letters_fail_the_deployment_until_it_is_resumed(running):
    running.ray.behaviour_override = "poisons"
    running.ray.kill_programs()
    running.until(lambda: running.declaration().mode == "failed")
    running.restart_supervisor()
    running.loop.run_for(15)
    assert (running.status().state, len(running.ray.submitted), running.ray.live()) == ("failed", 4, [])
    assert problems(running)[0].startswith("deployment app has failed (3 runs in a row wrote dead letters")
    running.ray.behaviour_override = None
    running.call("resume", "app")
    running.until(running.ray.working, 10)


@pytest.mark.slow
def test_a_paused_deployment_stores_a_version_without_starting_it(running):
    running.call("pause", "app")
    assert running.ray.live() == []
    assert running.deploy("works").outcome == "stored"
    running.restart_supervisor()
    running.loop.run_for(10)
    assert (running.status().state, running.ray.live(), problems(running)) == ("paused", [], [])
    running.call("resume", "app")
    running.until(lambda: running.ray.working() == [2], 10)


@pytest.mark.slow
def test_deployments_of_another_cluster_are_held(running):
    running.deploy("works", "other")
    running.call("pause", "other")
    running.kill_supervisor()
    running.ray.jobs.clear()
    running.cluster_id = "restored"
    running.start_supervisor()
    assert running.deploy("works").outcome == "stored"
    running.loop.run_for(10)
    assert running.ray.jobs == {}
    assert problems(running) == ["2 deployments are held, because the cluster was restored or upgraded"]
    assert running.call("resume_held") == ["app", "other"]
    running.until(lambda: running.ray.working() == [2], 10)
    assert running.status("other").state == "paused"


@pytest.mark.slow
def test_five_versions_are_kept_and_unused_packages_are_deleted(running):
    for _ in range(6):
        running.deploy("exits")
    running.loop.run_for(6)
    versions = running.declaration().versions
    assert [each.number for each in versions] == [1, 4, 5, 6, 7], "the current version is never dropped"
    assert running.package_ids() == {each.package.id for each in versions}
    with pytest.raises(ConfigError, match="no version 2: its stored versions are 1, 4, 5, 6, 7"):
        running.call("rollback", "app", 2, 60, False, False, "request")
    running.call("delete", "app")
    assert (running.ray.live(), running.package_ids(), running.stored()) == ([], set(), {})
    running.until(lambda: not running.ray.jobs, 10)
    with pytest.raises(UnknownDeployment):
        running.status()


@pytest.mark.slow
def test_a_package_that_no_version_refers_to_is_deleted_once_it_is_old(running, monkeypatch):
    monkeypatch.setattr(supervisor, "_SWEEP_INTERVAL_S", 20)
    used = running.package_ids()
    running.with_log(lambda log: packages.store_package(log, packages.Package(b"{}", None)))
    running.restart_supervisor()
    running.loop.run_for(10)
    assert len(running.package_ids()) == 2
    running.loop.run_for(25)
    assert running.package_ids() == used


@pytest.mark.slow
def test_lost_code_is_stored_again_by_an_unchanged_deploy(deployments):
    deployments.deploy("works", code="same")
    deployments.with_log(lambda log: log.delete_topic(packages.TOPIC))
    deployments.ray.kill_programs()
    deployments.until(lambda: deployments.declaration().restarts == 3)
    assert "the stored code is missing" in deployments.status().last_failure.error
    assert deployments.start_deploy("works", code="same").version == 1
    deployments.until(deployments.ray.working, 10)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["dashboard", "metadata"])
def test_nothing_changes_while_the_dashboard_or_the_brokers_are_unreachable(running, what):
    if what == "dashboard":
        running.ray.is_reachable = False
    else:
        running.cluster.kill_broker(0)
    running.loop.run_for(20)
    with pytest.raises(DeploymentsUnavailable, match=what):
        running.call("statuses")
    assert (running.ray.working(), len(running.ray.submitted)) == ([1], 1)


@pytest.mark.slow
def test_a_shutdown_stops_the_programs_and_a_rejected_one_starts_them_again(running):
    assert running.call("stop_programs")
    assert running.ray.live() == []
    with pytest.raises(DeploymentsUnavailable, match="shutting down"):
        running.call("pause", "app")
    running.supervisors[running.node].start_programs()
    running.until(running.ray.working, 10)
    assert running.status().restarts == 0
    running.cluster.kill_broker(0)
    assert running.call("stop_programs")
    assert running.ray.live() == []


@pytest.mark.slow
def test_a_ray_without_a_dashboard_does_not_prevent_a_shutdown(running, monkeypatch):
    async def unavailable():
        raise DeploymentsUnavailable("no dashboard", has_no_jobs=has_no_jobs)

    monkeypatch.setattr(running.ray, "list", unavailable)
    has_no_jobs = True
    running.call("stop_programs")
    has_no_jobs = False
    with pytest.raises(DeploymentsUnavailable):
        running.call("stop_programs")


@pytest.mark.slow
def test_fifty_deployments_return_together_after_ray_was_lost(deployments):
    for number in range(50):
        deployments.start_deploy("works", f"app-{number}")

    def all_run():
        return [each.state for each in deployments.call("statuses")] == ["running"] * 50

    deployments.until(all_run, 60)
    deployments.kill_supervisor()
    deployments.ray.jobs.clear()
    deployments.start_supervisor()
    deployments.until(all_run, 30)
    assert len(deployments.ray.submitted) == 100


@pytest.mark.slow
@pytest.mark.parametrize(("behaviour", "outcome"), [("works", "succeeded"), ("unplaced", "failed")])
def test_an_outage_of_ray_does_not_use_up_the_timeout_of_a_deploy(running, behaviour, outcome):
    running.start_deploy(behaviour, timeout_s=15)
    running.kill_supervisor()
    running.ray.jobs.clear()
    running.loop.run_for(20)
    running.start_supervisor()
    assert running.outcome(2).outcome == outcome


@pytest.mark.slow
def test_limits_are_checked_before_the_upload(running, monkeypatch):
    monkeypatch.setattr(supervisor, "DEPLOYMENTS_MAX", 1)
    with pytest.raises(ConfigError, match="at most 1 deployments"):
        running.start_deploy("works", "other")
    with pytest.raises(ConfigError, match="name must have"):
        running.start_deploy("works", "../x")
    with pytest.raises(ConfigError, match="at most 8192"):
        running.start_deploy("x" * 9000)
    assert len(running.package_ids()) == 1


@pytest.mark.slow
def test_failed_deploys_do_not_displace_the_version_that_a_rollback_needs(running):
    running.deploy("works")
    for _ in range(4):
        running.deploy("exits")
    assert running.call("rollback", "app", None, 60, False, False, "request").version == 1
    assert running.outcome(1).outcome == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"stop_first": True}, {"timeout_s": 5}])
def test_a_deploy_that_is_repeated_with_other_options_does_not_ignore_them(running, options):
    running.start_deploy("unplaced", code="same")
    with pytest.raises(DeployInProgress):
        running.start_deploy("unplaced", code="same", **options)
    running.start_deploy("unplaced", code="same", replaces=True, **options)
    rollout = running.declaration().rollout
    assert {name: getattr(rollout, name) for name in options} == options


@pytest.mark.slow
def test_a_rollback_that_is_waiting_can_be_replaced_by_one_that_stops_first(running):
    running.deploy("works")
    running.ray.behaviour_override = "unplaced"
    running.call("rollback", "app", None, 60, False, False, "first")
    running.loop.run_for(5)
    running.ray.behaviour_override = None
    running.call("rollback", "app", None, 60, True, True, "second")
    assert running.outcome(1).outcome == "succeeded"
