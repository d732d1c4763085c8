"""A version is well only while every one of its groups has recently shown progress. The programs are real."""

import asyncio
import contextlib

import pytest

import raftlog
from raftlog.deployment.declaration import PREPARE_TIMEOUT_S
from raftlog.deployment.describe import _total_lag
from raftlog.deployment.status import LoopStatus
from raftlog.telemetry import catalogue
from tests.deployment.program_kit import broken, copy, hangs, pipeline, stage

slow = pytest.mark.slow
FIRST, SECOND = stage("first", sink="middle"), stage("second", source="middle")
RUNNING = (0, "version 2 is running")


def keep(record, state):
    return record.value


def timed(timestamp):
    window = raftlog.windows.tumbling("10s", lambda total, record: total + 1, 0)
    return pipeline(stage(fn=window, event_time=raftlog.EventTime("1s", timestamp=timestamp)))


async def takes_long(record):
    await asyncio.sleep(100)
    return record.value


@pytest.fixture
def busy(site):
    """Version 1 has two stages, and records keep arriving."""
    site.start_traffic()
    assert site.deploy(pipeline(FIRST, SECOND)) == (0, "version 1 is running")
    return site


def has_every_result_once(site):
    sent = list(site.sent)
    site.kit.until(lambda: site.loop.run_for(3) or set(site.read("out")) >= set(sent), 120)
    found = site.read("out")
    return len(found) == len(set(found))


# -- deploys -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "cause"),
    [
        pytest.param([FIRST, SECOND | {"fn": broken}], "calls of group second failed", id="second stage"),
        pytest.param(
            [FIRST, SECOND | {"fn": hangs}], "group second has made no progress", id="hang", marks=slow
        ),
        pytest.param([FIRST, 15, OSError("no model")], "OSError: no model", id="second model", marks=slow),
        pytest.param([FIRST, 50, OSError("no model")], "OSError: no model", id="slow model", marks=slow),
    ],
)
def test_a_version_that_fails_after_a_success_stays_and_the_command_says_how_to_go_back(busy, steps, cause):
    code, output = busy.deploy(pipeline(*steps))
    assert (code, busy.kit.declaration().current) == (1, 2)
    assert cause in output
    assert output.endswith("run `raftlog deployments rollback app --to 1`")
    assert busy.rollback() == (0, "version 1 is running")
    assert has_every_result_once(busy)


@slow
def test_a_version_that_hangs_at_its_first_record_is_withdrawn_after_its_timeout(busy):
    code, output = busy.deploy(pipeline(FIRST | {"fn": hangs}, SECOND | {"fn": hangs}))
    assert (code, busy.kit.declaration().current) == (1, 1)
    assert "group first has made no progress for 1m" in output
    assert "a larger --timeout" in output
    assert has_every_result_once(busy)


@slow
def test_late_records_do_not_confirm_a_version(site):
    site.start_traffic()
    assert site.deploy(timed(lambda record: record.timestamp_ms))[0] == 0
    code, output = site.deploy(timed(lambda record: record.timestamp_ms - 86_400_000))
    assert (code, site.kit.declaration().current) == (1, 1)
    assert "records of group g were late, and none succeeded" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        {},
        pytest.param({"order": "none"}, marks=slow),
        pytest.param({"fn": keep, "state": raftlog.State()}, marks=slow),
        pytest.param({"consumer": {"auto_offset_reset": "latest"}}, marks=slow),
    ],
    ids=["plain", "queue", "state", "latest"],
)
def test_an_idle_version_succeeds_and_stays_well_behind_an_aborted_transaction(site, settings):
    async def write(log, is_aborted):
        async with log.producer(transactional_id="writer") as producer, producer.transaction() as transaction:
            await (await producer.send("in", b"value", b"key"))
            if is_aborted:
                await transaction.abort()

    site.kit.with_log(lambda log: write(log, False))
    assert site.deploy(pipeline(stage(**settings))) == (0, "version 1 is running")
    site.kit.with_log(lambda log: write(log, True))
    site.loop.run_for(130 if settings else 10)
    assert site.problems() == []
    assert site.deploy(pipeline(stage(**settings))) == RUNNING


@slow
@pytest.mark.parametrize("fn", [copy, hangs])
def test_a_queue_worker_is_judged_by_its_tasks(site, fn):
    async def program(log):
        await log.queue("in").work(fn)

    assert site.deploy(program)[0] == 0
    site.start_traffic(every_s=1000)
    site.loop.run_for(130)
    assert site.kit.status().state == ("running" if fn is copy else "stalled")


@slow
def test_a_long_task_has_until_the_timeout_and_the_command_says_what_it_waits_for(site):
    site.start_traffic(every_s=1000)
    site.begin(pipeline(stage(fn=takes_long)), timeout_s=600)
    site.loop.run_for(60)
    assert site.kit.status().detail == "version 1 has until --timeout (10m) to show progress in group g"
    assert site.kit.outcome(1).outcome == "succeeded"


@slow
@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([FIRST, 45, SECOND], id="one after the other"),
        pytest.param([stage("audit", sink="more"), 20, FIRST, SECOND], id="a new group comes first"),
    ],
)
def test_a_program_may_create_its_loops_slowly(busy, steps):
    assert busy.deploy(pipeline(*steps)) == RUNNING
    assert has_every_result_once(busy)


@slow
def test_repeating_a_deploy_raises_the_timeout_of_a_version_that_has_passed_the_gate(site):
    site.start_traffic(every_s=1000)
    program = pipeline(stage(fn=takes_long))
    site.begin(program, code="same", timeout_s=20)
    site.loop.run_for(40)
    assert site.deploy(program, code="same", timeout_s=200)[0] == 0


def test_a_rollback_gives_a_slow_version_the_timeout_that_it_was_deployed_with(deployments):
    deployments.deploy("works", timeout_s=3600)
    deployments.deploy("works")
    deployments.call("rollback", "app", None, PREPARE_TIMEOUT_S, False, False, "back")
    deployments.until(lambda: deployments.declaration().rollout.phase == "confirming")
    assert deployments.declaration().rollout.timeout_s == 3600


@slow
def test_a_loop_that_is_created_long_after_the_start_gets_its_own_time(site):
    site.start_traffic(every_s=1000)
    assert site.deploy(pipeline(FIRST, 150, SECOND | {"fn": hangs}))[0] == 0
    site.loop.run_for(150)
    assert (site.kit.status().state, len(site.kit.status().loops)) == ("running", 2)
    site.loop.run_for(120)
    assert site.kit.status().state == "stalled"


@slow
@pytest.mark.parametrize("order", ["none", "key"])
def test_a_delayed_task_stalls_a_version_only_if_another_waits_behind_it(site, order):
    async def put(log):
        async with log.queue("in", group="g") as queue:
            await queue.put(b"first", key=b"key", delay=3600)
            await queue.put(b"second", key=b"key")

    assert site.deploy(pipeline(stage(order=order)))[0] == 0
    site.kit.with_log(put)
    site.loop.run_for(140)
    assert site.kit.status().state == ("stalled" if order == "key" else "running")


@slow
def test_a_loop_that_has_reached_its_end_needs_no_further_progress(site):
    site.start_traffic()
    assert site.deploy(pipeline(stage("backfill", sink="more", until="end"), stage()))[0] == 0
    site.loop.run_for(130)
    assert site.problems() == []


# -- renamed and removed groups ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "pause_s", [0, pytest.param(10, marks=slow)], ids=["before the gate", "after the gate"]
)
def test_a_renamed_group_is_rejected_before_it_reads_anything(busy, pause_s):
    code, output = busy.deploy(pipeline(FIRST, pause_s, SECOND | {"group": "renamed"}), timeout_s=15)
    assert (code, busy.kit.declaration().current) == (1, 2 if pause_s else 1)
    assert "the new group renamed would replace group second on topic middle" in output
    assert "--replace-groups" in output
    busy.loop.run_for(5)
    assert busy.kit.status().state == ("stalled" if pause_s else "running")
    found = busy.read("out")
    assert len(found) == len(set(found))


@slow
def test_an_intended_rename_and_its_rollback_are_accepted(busy):
    assert busy.deploy(pipeline(FIRST, SECOND | {"group": "renamed"}), replaces_groups=True) == RUNNING
    assert busy.read("out").count(b"0") == 2
    assert busy.rollback() == (0, "version 1 is running")


@slow
def test_a_rename_that_is_stored_during_a_pause_is_held_until_it_is_allowed(busy):
    renamed = pipeline(FIRST, SECOND | {"group": "renamed"})
    busy.kit.call("pause", "app")
    busy.deploy(renamed, code="same")
    busy.kit.call("resume", "app")
    busy.loop.run_for(15)
    assert "--replace-groups" in busy.problems()[0]
    assert busy.read("out").count(b"0") == 1
    busy.deploy(renamed, code="same", replaces_groups=True)
    busy.loop.run_for(15)
    assert (busy.problems(), busy.read("out").count(b"0")) == ([], 2)


@slow
def test_a_removed_group_gets_a_warning(busy):
    code, output = busy.deploy(pipeline(FIRST))
    assert code == 0
    assert output.endswith(
        "warning: unlike the previous version, it has no loop for group second on topic middle"
    )
    busy.loop.run_for(130)
    assert busy.problems() == []


# -- after the deploy ----------------------------------------------------------------------------------------


def running_replicas(site):
    samples = site.kit.supervisors[site.kit.node].samples()
    return next(each[1][0] for each in samples if each[0] is catalogue.DEPLOYMENT_RUNNING)


@pytest.mark.slow
def test_a_hung_program_is_stalled_but_not_killed(deployments):
    deployments.deploy("works")
    (job,) = deployments.ray.live()
    job.behaviour = "hangs"
    deployments.loop.run_for(110)
    assert deployments.status().state == "running"
    deployments.loop.run_for(20)
    status = deployments.status()
    assert (status.state, status.restarts, status.loops[0].is_stalled) == ("stalled", 0, True)
    assert status.detail.startswith("group app has made no progress for ")
    job.behaviour = "idle"
    deployments.until(lambda: deployments.status().state == "running", 10)


@slow
@pytest.mark.parametrize(
    ("steps", "why"),
    [
        pytest.param([10_000], "has not created its loop", id="before its first loop"),
        pytest.param([FIRST, 10_000], "has not created its loop", id="between its loops"),
        pytest.param([FIRST, SECOND | {"fn": hangs}], "no record succeeded", id="in a call"),
        pytest.param([FIRST, SECOND | {"fn": hangs}, 100, OSError()], "no record succeeded", id="crashes"),
    ],
)
def test_a_program_that_hangs_after_a_restart_is_reported(busy, steps, why):
    (name,) = busy.programs
    busy.programs[name] = pipeline(*steps)
    busy.kit.ray.kill_programs()
    busy.loop.run_for(170)
    (problem,) = busy.problems()
    assert problem.startswith("deployment app is stalled (")
    assert "group second has made no progress" in problem
    assert why in problem
    assert running_replicas(busy) == 0


@slow
def test_a_program_whose_reports_stop_is_reported(busy):
    assert running_replicas(busy) == 1
    busy.kit.ray.live()[0].tick = lambda: None
    busy.loop.run_for(130)
    assert "has stopped reporting" in busy.problems()[0]


@slow
@pytest.mark.parametrize("recreates", [False, True])
def test_a_program_is_restarted_unless_it_creates_a_dead_loop_again(site, recreates):
    async def fails_once(record):
        if not failures:
            failures.append(record)
            raise OSError("the catalog is down")
        return record.value

    async def program(log):
        with contextlib.suppress(Exception):
            await log.process(**stage(fn=fails_once, on_error="raise", retries=0)).wait()
        await asyncio.sleep(20 if recreates else 10_000)
        await program(log)

    failures = []
    assert site.deploy(program)[0] == 0
    site.start_traffic()
    site.loop.run_for(80)
    assert site.kit.status().restarts == (not recreates)
    assert has_every_result_once(site)


@slow
def test_a_job_that_ray_gives_up_on_is_submitted_again_until_the_timeout(deployments):
    deployments.ray.behaviour_override = "unplaced"
    deployments.start_deploy("works", timeout_s=1800)
    deployments.until(deployments.ray.live)
    deployments.ray.behaviour_override = None
    deployments.ray.live()[0].drop()
    assert deployments.outcome(1).outcome == "succeeded"


# -- lag -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "lags", "total"),
    [
        ("queue", [0, 0], 0),
        ("queue", [0, None], None),
        ("queue", [3, None], 3),
        ("queue", [None, None], None),
        ("own", [0, None], 0),
    ],
)
def test_a_total_lag_of_zero_does_not_hide_an_unknown_one(kind, lags, total):
    loops = [
        LoopStatus(
            kind=kind,
            group=f"group{index}",
            topics=("in",),
            succeeded=0,
            failed_calls=0,
            dead_letters=0,
            lag=lag,
            processor=None,
        )
        for index, lag in enumerate(lags)
    ]
    assert _total_lag(loops) == total
