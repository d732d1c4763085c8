"""Deployments of real programs follow the rule for failed calls: they stall, accept the fix, and heal."""

import asyncio
import itertools

import pytest

from raftlog.client.work import gate
from raftlog.deployment import declaration
from raftlog.errors import WorkerDied
from simulator.environment.loop import current_node
from tests.deployment.program_kit import broken, copy, pipeline, stage

slow = pytest.mark.slow
KINDS = ["ordered", pytest.param("unordered", marks=slow), "queue"]


async def picky(record):
    if record.value == b"bad":
        raise KeyError("price")
    return record.value


async def misspelt(record):
    raise KeyError("prcie")


def worker(kind, fn, **settings):
    async def work(log):
        await log.queue("in", results="none", **settings).work(fn)

    if kind == "queue":
        return work
    return pipeline(stage(fn=fn, order="partition" if kind == "ordered" else "none", **settings))


def write(site, *values, topic="in", partition=0):
    async def send(log):
        async with log.producer() as producer:
            for value in values:
                await (await producer.send(topic, value, partition=partition))

    site.kit.with_log(send)


def fail_at(site, kind, *values):
    assert site.deploy(worker(kind, picky))[0] == 0
    write(site, *values)
    site.loop.run_for(20)


def test_a_waiting_ordered_worker_stalls_a_deployment_whose_other_replica_makes_progress(site):
    site.kit.with_log(lambda log: log.create_topic("two", partitions=2))
    assert site.deploy(pipeline(stage(fn=picky, source="two")), replicas=2)[0] == 0
    write(site, b"bad", topic="two", partition=1)
    for _ in range(5):
        write(site, b"good", topic="two", partition=0)
        site.loop.run_for(5)

    status = site.kit.status()
    assert len(site.read("out")) == 5
    assert (status.state, status.loops[0].is_stalled) == ("stalled", True)
    assert status.detail == (
        "group g is waiting at two[1] offset 0: KeyError: 'price'; "
        "if the record is bad, deploy with dead_letter_on=KeyError"
    )
    assert site.problems() == [f"deployment app is stalled ({status.detail})"]


@pytest.mark.parametrize("kind", KINDS)
def test_the_advised_argument_can_be_deployed_although_it_only_writes_dead_letters(site, kind):
    fail_at(site, kind, *[b"bad"] * 15)
    assert site.deploy(worker(kind, picky, dead_letter_on=KeyError)) == (0, "version 2 is running")
    assert len(site.read("in.dead")) == 15


@slow
def test_the_advised_argument_can_follow_a_first_deploy_that_has_failed(site):
    write(site, *[b"bad"] * 15)
    assert site.deploy(worker("ordered", picky))[0] == 1
    assert site.deploy(worker("ordered", picky))[0] == 1
    assert site.deploy(worker("ordered", picky, dead_letter_on=KeyError)) == (0, "version 3 is running")


@slow
@pytest.mark.parametrize("kind", KINDS)
def test_an_unrelated_change_is_not_blamed_for_an_old_record_even_by_a_new_supervisor(site, kind):
    fail_at(site, kind, b"bad")
    ticket = site.begin(worker(kind, picky))
    site.kit.until(lambda: site.kit.declaration().rollout.phase == "confirming")
    site.kit.restart_supervisor()
    version = site.kit.outcome(ticket.version)
    assert version.outcome == "succeeded"
    assert "still has records that were failing before the deploy: KeyError: 'price'" in version.error


@slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("fn", "settings"), [(broken, {}), (misspelt, {"dead_letter_on": KeyError})])
def test_a_broken_version_is_rolled_back_although_a_record_was_already_failing(site, kind, fn, settings):
    fail_at(site, kind, b"bad")
    ticket = site.begin(worker(kind, fn, **settings))
    site.kit.until(lambda: site.kit.declaration().rollout.phase == "confirming")
    site.loop.run_for(20)
    write(site, *[b"good"] * 12)
    assert site.kit.outcome(ticket.version).outcome == "failed"
    assert site.kit.declaration().current == 1


@pytest.mark.parametrize("kind", KINDS)
def test_a_broken_process_is_replaced_without_an_error_or_a_restart(site, kind):
    processes, done, errors = [], [], []

    async def sticky(record):
        if current_node.get().name == processes[0]:
            raise RuntimeError("CUDA error: device-side assert triggered")
        done.append(record.value)

    async def program(log):
        processes.append(current_node.get().name)
        try:
            await worker(kind, sticky)(log)
        except Exception as error:
            errors.append(error)
            raise

    assert site.deploy(program)[0] == 0
    write(site, b"first", b"second")
    site.kit.until(lambda: len(done) == 2, 120)
    site.kit.until(lambda: site.kit.status().state == "running", 30)
    status = site.kit.status()
    assert (len(processes), errors, status.restarts, status.last_failure) == (2, [], 0, None)


@slow
@pytest.mark.parametrize("kind", KINDS)
def test_replacements_come_at_growing_intervals(site, kind):
    assert site.deploy(worker(kind, broken))[0] == 0
    write(site, b"record")
    site.kit.until(lambda: len(site.kit.ray.submitted) == 4, 600)
    times = [at for at, _ in site.kit.ray.submitted[1:]]
    second, third = (later - earlier for earlier, later in itertools.pairwise(times))
    assert 120 <= second < 240 <= third < 480
    assert (site.kit.status().restarts, site.kit.declaration().mode) == (0, "active")


@slow
def test_a_replacement_keeps_the_attempts(site):
    calls = []

    async def fails(record):
        calls.append(current_node.get().name)
        raise OSError("down")

    assert site.deploy(worker("ordered", fails, retries=12))[0] == 0
    write(site, b"record")
    site.kit.until(lambda: site.loop.run_for(10) or site.read("in.dead"), 400)
    assert len(calls) == 13
    assert len(set(calls)) > 1


@slow
def test_a_replacement_keeps_the_clock_of_until(site):
    failed_at = []

    async def fails_later(record):
        if record.value == b"bad":
            failed_at.append(site.loop.time())
            raise OSError("down")

    async def program(log):
        forever = log.process(**stage("other", source="more", fn=copy))
        await asyncio.sleep(0 if failed_at else 40)
        await log.process(**stage(fn=fails_later, until="end")).wait()
        await forever.wait()

    write(site, b"good", b"bad")
    assert site.deploy(program)[0] == 0
    site.kit.until(lambda: site.kit.declaration().last_failure, 400)
    assert "all calls have failed for 18" in site.kit.declaration().last_failure.error
    assert len(site.kit.ray.submitted) == 2


@slow
def test_a_program_that_is_killed_at_work_restarts_within_a_minute(deployments):
    deployments.deploy("works")
    deployments.ray.behaviour_override = "crashes"
    deployments.ray.kill_programs()
    deployments.until(lambda: deployments.declaration().restarts == 9)
    assert deployments.declaration().runs[0].backoff_s == 60


@slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_argument_that_skips_a_killing_record_can_be_deployed(site, kind, monkeypatch):
    monkeypatch.setattr(gate, "is_deployed", lambda: True)
    killers = []

    async def kills(record):
        if record.value == b"bad":
            killers.append(current_node.get().name)
            await asyncio.Event().wait()

    def run_and_kill():
        while killers:
            site.kit.ray.jobs[killers.pop()].end("failed", "the program was killed by signal 11")

    assert site.deploy(worker(kind, kills))[0] == 0
    write(site, b"bad")
    site.kit.until(lambda: run_and_kill() or site.kit.declaration().restarts == 6)
    ticket = site.begin(worker(kind, kills, dead_letter_on=WorkerDied))
    site.kit.until(lambda: run_and_kill() or site.kit.declaration().rollout is None)
    version = site.kit.outcome(ticket.version)
    assert (version.outcome, version.error) == ("succeeded", None)
    site.kit.until(lambda: site.loop.run_for(5) or site.read("in.dead") == [b"bad"], 120)


def test_a_deploy_that_an_earlier_release_has_stored_still_loads():
    stored = (
        b'{"name":"app","uid":"u","cluster_id":"c","format":1,"runs":[{"version":1,"replica":0,"attempt":1}],'
        b'"rollout":{"version":1,"phase":"confirming","since_ms":5}}'
    )
    loaded = declaration.decode("app", stored)
    assert (loaded.rollout.old_failures, loaded.runs[0].replaces) == ((), "")
