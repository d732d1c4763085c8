"""Each alert is caused in a simulated cluster, and has to fire in the expected minute. Prometheus' own
``promtool`` evaluates the rules."""

import itertools
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from raftlog.broker.archiving.access.archive import REMOVALS
from raftlog.errors import RaftlogError
from raftlog.model.time_status import TimeStatus
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc_losses import StoreLossRequest
from raftlog.net.rpc_processors import ReportWorkerRequest
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.security.credentials import Credentials
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.broker_kit import RAW, TOPIC, batch
from tests.broker.coordinators.coordination_kit import GROUP
from tests.deploy.alert_kit import SCRAPE_S, ScrapedWorld

ROOT = Path(__file__).parents[2]
ALERTS = ROOT / "deploy/grafana/alerts.yaml"
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
ARCHIVE = {"archive": "sim://bucket/folder"}
GENERAL_ALERTS = "RaftlogHealth.*|RaftlogClusterFailing"
CAUSES = {}


def causes(alert, minutes, brokers=1, quiet_minutes=1, **options):
    """Register a function that makes the alert fire after this many minutes, rounded up.

    The function may return another function, which is called before each scrape.
    """

    def note(function):
        CAUSES[function.__name__] = alert, minutes, function, brokers, quiet_minutes, options
        return function

    return note


def write(world, count=1, size=1):
    for _ in range(count):
        world.written(world.connection(world.leader()), batch(bytes(size)))


def send(world, encoded, count):
    """Send a batch ``count`` times, without waiting for the responses."""
    for _ in range(count):
        task = world.produce(world.connection(0), encoded)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())


def follower(world):
    return min(world.cluster.brokers.keys() - {world.leader(), world.metadata_leader()})


@causes("RaftlogDown", minutes=3)
def kill_everything(world):
    world.controllers.kill_controllers()
    world.cluster.kill_broker(0)


@causes("RaftlogControllerDown", minutes=2)
def kill_the_controller(world):
    world.controllers.kill_controllers()


@causes("RaftlogPartitionOffline", minutes=1, brokers=3)
def kill_a_majority(world):
    world.cluster.kill_broker(0)
    world.cluster.kill_broker(1)


@causes("RaftlogBrokerLost", minutes=3, brokers=3)
def kill_a_broker(world):
    world.cluster.kill_broker(0)


@causes("RaftlogUnderReplicated", minutes=6, brokers=3)
def cut_a_follower_off(world):
    world.isolate(follower(world))
    write(world)


@causes("RaftlogStorageFault", minutes=1)
def fill_the_disk(world):
    disk = world.cluster.disks[0]
    disk.capacity = disk.used_bytes
    send(world, batch(bytes(100_000)), 30)


@causes("RaftlogStorageFault", minutes=1)
def let_the_disk_hang(world):
    world.loop.call_soon(world.cluster.disks[0].stall, 3600)
    send(world, batch(b"x"), 1)


@causes("RaftlogDiskFillingUp", minutes=5, capacity=100 * 10**9)
def lose_space_steadily(world):
    def lose_space():
        world.cluster.disks[0].capacity -= 50 * 10**6 * SCRAPE_S

    return lose_space


@causes("RaftlogDiskNearlyFull", minutes=6)
def leave_little_room(world):
    world.cluster.disks[0].capacity = 5 * 10**9


@causes("RaftlogReplicasOutOfService", minutes=2)
def halt_a_replica(world):
    with world.loop.node(broker_name(0)):
        world.loop.call_soon(world.replica(0).halt, "cannot apply an entry", AssertionError())


@causes("RaftlogDataRepaired", minutes=1, brokers=3)
def flip_a_bit(world):
    write(world, 40, 4000)
    world.pass_time(1)
    world.flush_all()
    victim = follower(world)
    path = world.replica(victim).log.segments[0].path
    world.cluster.kill_broker(victim)
    disk = world.cluster.disks[victim]
    disk.flip(path, SEGMENT_HEADER_BYTES + 10_000)
    for index in [each for each in disk.paths() if each.endswith(".idx")]:
        del disk._nodes[index]  # so that the start reads every frame
    world.restart_all()
    world.export_broker(victim)


@causes("RaftlogSyncsSlow", minutes=11)
def slow_the_disk(world):
    disk = world.cluster.disks[0]
    disk.latency, disk.immediate = 0.2, False
    return lambda: write(world)


@causes("RaftlogProduceSlow", minutes=11)
def slow_the_commits(world):
    disk = world.cluster.disks[0]
    disk.latency, disk.immediate = 0.7, False
    return lambda: write(world)


def pause(world, broker_id, seconds):
    world.loop.pause(broker_name(broker_id))
    world.loop.run_for(seconds)
    world.loop.resume(broker_name(broker_id))


@causes("RaftlogEventLoopLate", minutes=2)
def starve_a_broker(world):
    def starve():
        for _ in range(7):
            pause(world, 0, 1.8)
            world.loop.run_for(0.2)

    return starve


@causes("RaftlogLeadersMove", minutes=12, brokers=3, partitions=12)
def pause_brokers_in_turn(world):
    turns = itertools.cycle(range(3))
    return lambda: pause(world, next(turns), 3)


@causes("RaftlogArchiveBehind", minutes=6, **ARCHIVE)
def take_the_store_away(world):
    world.cluster.store.is_away = True
    write(world)


@causes("RaftlogArchiveLoses", minutes=11, quiet_minutes=2, **ARCHIVE)
def remove_objects(world):
    write(world, 100, 4000)
    objects = world.cluster.store.objects
    world.until(lambda: len(world.replica(0).machine.volumes) > 0)
    for name in [each for each in objects if each.endswith(".vol")]:
        del objects[name]


@causes("RaftlogGroupBehind", minutes=16)
def leave_a_group_behind(world):
    world.commit(0)
    many = batch(*[b""] * 50_001)
    for _ in range(20):
        world.written(world.connection(0), many)


def report(world, state, for_s=0.0, time=None):
    request = ReportWorkerRequest(GROUP, "worker", ProcessorSetup((TOPIC,)), WorkerReport(state, for_s), time)
    world.call(world.connection(0), request)


def keep_reporting(world, state):
    since = world.loop.time()
    return lambda: report(world, state, world.loop.time() - since)


@causes("RaftlogGroupStalled", minutes=6)
def kill_a_processor(world):
    world.commit(0)
    report(world, "working")
    write(world)


@causes("RaftlogProcessorWaiting", minutes=6)
def wait_out_failures(world):
    world.commit(0)
    return keep_reporting(world, "waiting")


@causes("RaftlogProcessorStuck", minutes=6)
def hang_in_a_call(world):
    world.commit(0)
    return keep_reporting(world, "stuck")


@causes("RaftlogDeadLetters", minutes=2)
def write_a_dead_letter(world):
    world.create(f"{TOPIC}.dead")
    letters = ProducePartition(world.topic_id_of(f"{TOPIC}.dead"), 0)
    world.call(world.connection(0), ProduceRequest([letters]), (batch(b"x"),))


@causes("RaftlogLateRecords", minutes=2)
def lose_a_burst_of_records_among_many(world):
    world.commit(0)
    report(world, "finished", time=TimeStatus([], 10, 1_000_000, 10))


@causes("RaftlogRequestsRefused", minutes=13, uncommitted_bytes_max=1 << 20)
def overload_a_stalled_disk(world):
    world.loop.call_soon(world.cluster.disks[0].stall, 3600)
    send(world, batch(bytes(100_000)), 10)
    send(world, batch(bytes(1000)), 100)
    return lambda: send(world, batch(bytes(1000)), 20 * SCRAPE_S)


@causes("RaftlogTransactionsLeftOpen", minutes=1, quiet_minutes=11)
def leave_transactions_open(world):
    for name in map(str, range(101)):
        world.enlist(world.init(name, timeout_ms=600_000), name=name)


@causes("RaftlogFailedLogins", minutes=8)
def guess_passwords(world):
    local = LocalIdentity("", "client", -1, RAW, 0)

    async def guess():
        runtime, wrong = world.cluster.runtime(RAW, RAW), Credentials("ann", "guess")
        with suppress(RaftlogError):
            await RpcConnection.open(runtime, broker_name(0), PORT, local, b"", credentials=wrong)

    def go_on():
        for _ in range(2 * SCRAPE_S):
            world.loop.run_as(RAW, guess())
            world.loop.run_for(0.45)

    return go_on


@causes("RaftlogDeploymentDown", minutes=6, quiet_minutes=2, has_deployment=True)
def let_a_program_crash_at_every_start(world):
    world.deployments.ray.behaviour_override = "crashes"
    world.deployments.ray.kill_programs()


@causes("RaftlogDeploymentRestarting", minutes=4, has_deployment=True)
def kill_a_program_once_a_minute(world):
    scrapes = itertools.count()
    return lambda: next(scrapes) % (60 // SCRAPE_S) or world.deployments.ray.kill_programs()


@causes("RaftlogDeploymentSupervisorDown", minutes=4, has_deployment=True)
def kill_the_deployment_supervisor(world):
    world.deployments.kill_supervisor()


@causes("RaftlogClusterFailing", minutes=7, **ARCHIVE)
def take_the_archive_over(world):
    world.broker(0).archive.taken_by = "another"


@causes("RaftlogHealthProblem", minutes=7)
def lose_records(world):
    world.call(world.connection(0), StoreLossRequest(GROUP, "skipped", 7))


@causes("RaftlogHealthProblem", minutes=7, **ARCHIVE)
def forbid_deletions_in_the_archive(world):
    def fail_again():
        world.broker(0).archive._faults[REMOVALS] = "access denied"

    return fail_again


@causes("RaftlogHealthCheckFailing", minutes=16)
def break_the_health_check(world):
    async def fail():
        raise RaftlogError("the check has a bug")

    world.health._deployment_problems = fail


def test_each_alert_has_a_cause():
    assert {rule["alert"] for rule in RULES} == {each[0] for each in CAUSES.values()}


def parse_seconds(duration):
    return int(duration[:-1]) * {"s": 1, "m": 60}[duration[-1]]


def firing(scrapes, expected, selector=""):
    """Return a promtool test of whether a matching alert is firing after ``scrapes`` scrapes."""
    return {
        "expr": f'count(ALERTS{{alertstate="firing"{selector}}}) > bool 0',
        "eval_time": f"{(scrapes - 1) * SCRAPE_S}s",
        "exp_samples": [{"labels": "{}", "value": 1}] if expected else [],
    }


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool comes with Prometheus")
@pytest.mark.parametrize("name", CAUSES)
def test_it_fires_in_the_expected_minute(name, tmp_path):
    alert, minutes, cause, brokers, quiet_minutes, options = CAUSES[name]
    with ScrapedWorld(brokers, **options) as world:
        world.watch(quiet_minutes)
        before = len(world.scrapes)
        world.watch(minutes, cause(world))
        after, named = len(world.scrapes), f',alertname="{alert}"'
        checks = [
            firing(before, False),
            firing(after - 60 // SCRAPE_S, False, named),
            firing(after, True, named),
        ]
        if not re.fullmatch(GENERAL_ALERTS, alert):  # a fault that has its own rule must not page twice
            checks.append(firing(after, False, f',alertname=~"{GENERAL_ALERTS}"'))
        test = {"interval": f"{SCRAPE_S}s", "input_series": world.input_series(), "promql_expr_test": checks}
    file = tmp_path / "test.yaml"
    whole = {"rule_files": [str(ALERTS)], "evaluation_interval": f"{SCRAPE_S}s", "tests": [test]}
    file.write_text(yaml.safe_dump(whole))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
