"""Tests the parts of the soak test that measure, record and check, without starting Ray."""

import os
import pkgutil
import subprocess
import sys
from contextlib import closing

import pytest

from raftlog.config import BrokerConfig
from simulator.environment.sim_cluster import SimCluster
from tests.soak import pace, recording
from tests.soak.loads import check_numbers
from tests.soak.node import ProcessWatch, find_crashes, find_kernel_crashes, measure_folder, name_of
from tests.soak.recording import Files, Latency, Outcome, Plan, Process, Recording, Sample

LEAK = """
import os, threading
print(flush=True)
input()
leaked = b"x" * (32 << 20), os.pipe()
threading.Thread(target=threading.Event().wait, daemon=True).start()
print(flush=True)
input()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_leak_of_a_real_process_is_measured_until_it_exits():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-S", "-c", LEAK], bufsize=0, **pipes) as child:
        watch = ProcessWatch({child.pid: "leaking"})
        child.stdout.readline()
        (before,) = watch.measure([child.pid])
        child.stdin.write(b"\n")
        child.stdout.readline()
        (after,) = watch.measure([])  # A process that has lost its parent is no longer listed.
        child.stdin.write(b"\n")
    assert (after.name, after.threads - before.threads, after.files - before.files) == ("leaking", 1, 2)
    assert 31 << 20 < after.memory - before.memory < 40 << 20
    assert watch.measure([]) == []


def test_processes_are_named_after_what_they_run():
    assert name_of("ray::ProcessorHost.run\0\0") == "ray::ProcessorHost"
    assert name_of("/env/bin/python3\0-u\0/env/ray/log_monitor.py\0--logs-dir=x\0") == "log_monitor.py"
    assert name_of("/env/bin/python\0-m\0ray.util.client.server\0") == "ray.util.client.server"
    assert name_of("/env/ray/gcs_server\0--port=1\0") == "gcs_server"


def test_rays_folder_is_measured_by_subfolder_and_kind_of_log(tmp_path):
    for name in (
        "logs/worker-ab12cd34ef56-01000000-77.out",
        "logs/old/worker-0f12cd34ef99-02000000-78.err",
        "logs/raylet.out",
        "logs/raylet.1.out",
        "logs/ray-data/ray-data-dataset_12_0.log",
        "runtime_resources/working_dir_files/_ray_pkg_1/program.py",
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("abc")
    assert measure_folder(tmp_path) == {
        "logs/worker-*": Files(2, 6),
        "logs/raylet.*": Files(2, 6),
        "logs/ray-data/ray-data-dataset_*": Files(1, 3),
        "runtime_resources/working_dir_files/": Files(1, 3),
    }


def test_a_recording_can_be_read_while_it_is_written(tmp_path):
    path, plan = tmp_path / "recording.jsonl", Plan(60, ["probe"])
    processes = [Process(os.getpid(), "recorder", 1, 2, 3, 4.0)]
    sample = Sample(
        10, processes, {"./": Files(1, 2)}, {"probe": 3}, {"probe": Latency(1, 2)}, {"probe/0": 1}
    )
    for entry in (plan, sample, Outcome(["wrong"])):
        recording.append(path, entry)
    assert recording.read(path) == Recording(plan, [sample], Outcome(["wrong"]))
    path.write_bytes(path.read_bytes()[:-5])
    assert recording.read(path) == Recording(plan, [sample], None)


@pytest.mark.parametrize("found", [[0, 1], [0, 1, 1, 2], [0, 1, 1], [0, 1, 2, 3]], ids=str)
def test_results_must_be_exact(found):
    check_numbers([2, 0, 1], 3)
    with pytest.raises(AssertionError, match="of 3 records"):
        check_numbers(found, 3)


def test_the_settings_and_constants_that_are_changed_exist():
    BrokerConfig(**pace.BROKER_CONFIG)
    for path in pace.BROKER_CONSTANTS | pace.POOL_CONSTANTS | pace.QUEUE_CONSTANTS:
        assert isinstance(pkgutil.resolve_name(path), int | float)
    with pytest.raises(AttributeError):
        pace.override({"raftlog.config.NO_SUCH_CONSTANT": 1})


def test_the_smaller_cache_applies_to_a_running_broker():
    with closing(SimCluster(1, brokers=1)) as cluster:
        cluster.start()
        pace.shrink_entry_cache(cluster.brokers[0])
        assert cluster.brokers[0].store._flusher._config.cache_bytes == pace.ENTRY_CACHE_BYTES


def test_a_crash_is_found_in_a_workers_log(tmp_path):
    (tmp_path / "worker-a-1.err").write_text("*** SIGTERM received at time=1 on cpu 0 ***\n")
    (tmp_path / "worker-b-2.err").write_bytes(b"\xff\n*** SIGSEGV received at time=1 on cpu 0 ***\n")
    assert find_crashes(tmp_path) == ["crash: worker-b-2.err: SIGSEGV received"]


@pytest.mark.parametrize("thread", ["ray::IDLE", "worker.io"])
def test_a_crash_is_found_in_the_kernels_log(monkeypatch, thread):
    ours = f"[ 12.5] {thread}[77]: segfault at 10 ip 00007f sp 00007e error 4 in libpython3.11.so.1.0"
    monkeypatch.setattr(subprocess, "getoutput", lambda *_, **__: f"{ours}\n[ 13.0] java[78]: segfault at 0")
    assert find_kernel_crashes() == {ours}
