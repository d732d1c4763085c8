"""Runs the soak test: starts Ray and three brokers, runs each load in a process of its own, and records."""

from __future__ import annotations

import multiprocessing
import os
import queue
import shutil
import statistics
import sys
import tempfile
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import ray
from ray_nodes import RayNodes, attached_to, descendants
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors.cluster.discovery import broker_actor
from raftlog.archive.volumes import volumes_folder
from tests.kafka.kafka_programs import free_port
from tests.soak import pace, recording
from tests.soak.loads import LOADS, TOPICS, Run
from tests.soak.node import ProcessWatch, find_crashes, find_kernel_crashes, measure_folder
from tests.soak.recording import Latency, Outcome, Plan, Sample

SAMPLE_S = 10
_RECOVERY_S = 60
_LOGS = "session_latest/logs"
_SPAWN = multiprocessing.get_context("spawn")


class _Node(RayNodes):
    """A Ray node that also runs the log monitor, as the nodes of users do."""

    def start(self, number: int, *options: str) -> None:
        super().start(number, "--include-log-monitor=true", *options)


def soak(plan: Plan, path: Path) -> None:
    """Run the test and record it in ``path``. Ray's logs are copied to the folder ray-logs next to it."""
    recording.append(path, plan)
    earlier_crashes = find_kernel_crashes()
    with ExitStack() as stack:
        folder = Path(
            stack.enter_context(tempfile.TemporaryDirectory("", "ray-", ignore_cleanup_errors=True))
        )
        log = stack.enter_context(_cluster(folder, path.with_name("ray-logs")))
        stop, reports = _SPAWN.Event(), _SPAWN.Queue()
        loads = [
            _SPAWN.Process(target=_run_load, args=[Run(name, folder / name, stop, reports)], name=name)
            for name in plan.loads
        ]
        for load in loads:
            load.start()
            stack.callback(load.kill)
        sampler = _Sampler(log, folder, {load.pid: f"load {load.name}" for load in loads}, reports)
        crashes: set[str] = set()
        while sampler.seconds < 60 * plan.minutes and all(load.is_alive() for load in loads):
            threading.Event().wait(SAMPLE_S - sampler.seconds % SAMPLE_S)
            sample = sampler.take()
            recording.append(path, sample)
            if sample.seconds % 60 < SAMPLE_S:
                counts = ", ".join(f"{name} {count}" for name, count in sorted(sample.counts.items()))
                crashes.update(find_crashes(folder / _LOGS))
                print(f"minute {sample.seconds // 60:.0f}: {counts}", flush=True)
        failures = []
        stop.set()
        print("the loads are checking their results", flush=True)
        deadline = time.monotonic() + 2 * PATIENCE_S
        for load in loads:
            load.join(max(deadline - time.monotonic(), 0))
            if load.exitcode != 0:
                error = folder / load.name / "error.txt"
                ending = "did not end" if load.exitcode is None else f"exited with code {load.exitcode}"
                failures.append(f"load {load.name}: {error.read_text() if error.exists() else ending}")
        with suppress(AssertionError):  # The next line reports what is still wrong.
            until("all is well", lambda: not raftlog.health(log).problems, _RECOVERY_S, every_s=2)
        failures += [f"health: {problem}" for problem in raftlog.health(log).problems]
        failures += sorted(crashes.union(find_crashes(folder / _LOGS)))
        failures += [f"crash: {line}" for line in sorted(find_kernel_crashes() - earlier_crashes)]
        recording.append(path, Outcome(failures))


@contextmanager
def _cluster(folder: Path, kept_logs: Path) -> Iterator[raftlog.Log]:
    """Start Ray and the brokers, and wait until each of the loads' partitions has its preferred leader."""
    environment = {
        "PYTHONPATH": os.pathsep.join(filter(None, sys.path)),
        "RAFTLOG_STATE_DIR": str(folder / "state"),
        **pace.RAY_LIMITS,
    }
    node = _Node(folder, str(folder), 1, cpus=2, dashboard=True, **environment)
    os.environ["RAY_ADDRESS"] = node.address
    places = {"data_dir": folder / "data", "archive": f"file://{folder}/archive", "kafka_port": free_port()}
    try:
        (folder / "archive").mkdir()
        with attached_to(node), raftlog.start(brokers=3, config=pace.BROKER_CONFIG, **places) as log:
            for broker in log.describe_cluster().brokers:
                ray.get(broker_actor("default", broker.id).__ray_call__.remote(pace.hurry_broker))
            for name, options in TOPICS.items():
                log.create_topic(name, **options)

            def is_settled() -> bool:
                partitions = (each for name in TOPICS for each in log.describe_topic(name).partitions)
                return all(each.leader == each.replicas[0] for each in partitions)

            until("each partition has its preferred leader", is_settled, every_s=0.5)
            yield log
    finally:
        node.kill()
        shutil.copytree(folder / _LOGS, kept_logs, dirs_exist_ok=True)


def _run_load(run: Run) -> None:
    """Run a load as a Ray driver. If it fails, leave the error in its folder and exit with code 1."""
    run.folder.mkdir()
    run.reports.cancel_join_thread()  # Nothing reads the last reports, so do not wait for that at the exit.
    try:
        ray.init(os.environ["RAY_ADDRESS"], logging_level="ERROR", log_to_driver=False)
        with raftlog.connect() as log:
            LOADS[run.name](log, run)
    except Exception as error:  # noqa: BLE001 - any error is a failure of the test
        traceback.print_exc()
        (run.folder / "error.txt").write_text(f"{type(error).__name__}: {error}")
        os._exit(1)  # The load's other threads may still be running.


class _Sampler:
    """Measures the node, and sums up what the loads have reported."""

    def __init__(self, log: raftlog.Log, folder: Path, names: dict[int, str], reports: queue.Queue) -> None:
        self._log, self._folder, self._reports = log, folder, reports
        brokers = {each.pid: f"broker {each.id}" for each in log.describe_cluster().brokers}
        self._processes = ProcessWatch({os.getpid(): "recorder", **brokers, **names})
        topic_id = bytes.fromhex(log.describe_topic("volumes").topic_id)
        self._volumes = folder / "archive/default" / volumes_folder(topic_id, 0)
        self._rounds: Counter[str] = Counter()
        self._workers: set[str] = set()
        self._began = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    def take(self) -> Sample:
        durations = defaultdict(list)
        for _ in range(self._reports.qsize()):
            name, seconds = self._reports.get()
            self._rounds[name] += 1
            if seconds is not None:
                durations[name].append(seconds)
        ray_folder = measure_folder((self._folder / "session_latest").resolve())
        return Sample(
            self.seconds,
            self._processes.measure([os.getpid(), *descendants(os.getpid())]),
            ray_folder,
            counts={**self._rounds, "volume": self._count_volumes(), "worker": self._count_workers()},
            latencies={name: Latency(statistics.median(each), max(each)) for name, each in durations.items()},
            terms={
                f"{name}/{each.index}": each.term
                for name in TOPICS
                for each in self._log.describe_topic(name).partitions
            },
        )

    def _count_volumes(self) -> int:
        if not self._volumes.exists():
            return 0
        with os.scandir(self._volumes) as entries:
            return sum(each.name.endswith(".vol") for each in entries)

    def _count_workers(self) -> int:
        """Return how many Ray workers and drivers have started, each of which leaves one such log."""
        logs = (self._folder / _LOGS).glob("python-core-*")
        # raftlog deletes the logs of old deployments, so remember the names.
        self._workers.update(each.name.partition(".")[0] for each in logs)
        return len(self._workers)
