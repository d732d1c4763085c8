"""Takes the long-running clients and commands through ten minutes without brokers, idle and in mid-batch.

They run as real processes with their default timeouts. Their clocks run fast during the outage, which
therefore takes only as long as Ray's read tasks need to time out by the real clock.
"""

from __future__ import annotations

import os
import pickle
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest
import ray
from ray_nodes import ray_of_all
from waiting import until

from raftlog.data.reading import READ_TIMEOUT_S
from raftlog.testing import LocalCluster
from tests.outage.clients import CLIENTS, COPYING, MODES

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]

OUTAGE_S = 660
VALUES = [b"1", b"2", b"3"]
COMMANDS = {
    "produce-idle": "produce produce-idle",
    "produce-busy": "produce produce-busy",
    "consume": "consume in --follow",
    "consume-group": "consume in --follow --group command",
    "work-idle": "work tests.outage.clients:command_idle --queue work-idle",
    "work-busy": "work tests.outage.clients:command_busy --queue work-busy",
    "status": "status --watch",
    "console": "console --port 0",
}


class Programs:
    """The client processes, whose output goes to files in ``folder``."""

    def __init__(self, stack: ExitStack, folder: Path, cluster: LocalCluster) -> None:
        self._folder = folder
        (folder / "clock").write_bytes(bytes(8))
        (folder / "log").write_bytes(pickle.dumps(cluster.log))
        environment = os.environ | {
            "OUTAGE_FOLDER": str(folder),
            "PYTHONPATH": os.pathsep.join(sys.path),
            "RAY_ADDRESS": ray.get_runtime_context().gcs_address,
            "RAFTLOG_SERVERS": cluster.servers,
            "RAFTLOG_USER": "ann",
            "RAFTLOG_PASSWORD": "test-password",
            "BROWSER": "true",
        }
        self.running = {}
        for name, arguments in {**COMMANDS, "clients": ""}.items():
            module = "raftlog.cli.main" if arguments else "tests.outage.clients"
            script = f"import tests.outage.fast_clock; from {module} import main; main()"
            with (folder / f"{name}.out").open("w") as out, (folder / f"{name}.err").open("w") as err:
                process = subprocess.Popen(
                    [sys.executable, "-c", script, *arguments.split()],
                    env=environment,
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=out,
                    stderr=err,
                )
            self.running[name] = stack.enter_context(process)
            stack.callback(process.kill)

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for a condition, and fail if any program exits."""

        def check() -> object:
            for name, process in self.running.items():
                assert process.poll() is None, (self._folder / f"{name}.err").read_text()[-5000:]
            return condition()

        until(what, check, every_s=0.2)

    def set_clocks_ahead(self, seconds: float) -> None:
        with (self._folder / "clock").open("r+b") as file:
            file.write(struct.pack("d", seconds))


def test_everything_outlasts_ten_minutes_without_brokers(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        config = {"native_port": probe.getsockname()[1]}
    with (
        ray_of_all(),
        LocalCluster(config=config, users={"ann": "test-password"}, super_users=["ann"]) as cluster,
        ExitStack() as stack,
    ):
        log, sources = cluster.log, ("in", "streamed", "tasks", "work-idle", "work-busy")
        sinks = [f"{kind}-{mode}" for kind in COPYING for mode in MODES]
        for topic in (*sources, *sinks, "jobs", "produce-idle", "produce-busy"):
            log.create_topic(topic, 1)
        with log.queue("jobs") as jobs:
            (tmp_path / "tasks").write_text(" ".join(jobs.put(value) for value in VALUES))
        programs = Programs(stack, tmp_path, cluster)

        def expect(topic: str, values: list[bytes]) -> None:
            def has_values() -> bool:
                with log.consumer(topic) as consumer:
                    found = [record.value for record in consumer.records(until="end")]
                return (sorted(found) if "unordered" in topic else found) == values

            programs.wait(f"{topic} has each value once", has_values)

        def feed(value: bytes) -> None:
            programs.running["produce-idle"].stdin.write(value + b"\n")
            with log.producer() as producer, log.queue("jobs") as jobs:
                for topic in sources:
                    producer.send(topic, value, key=value)
                jobs.take(1)[0].done(value)
            for name in (f"{kind}-{mode}.{value.decode()}" for kind in (*CLIENTS, "work") for mode in MODES):
                programs.wait(f"{name} has arrived", (tmp_path / name).exists)

        programs.running["produce-busy"].stdin.write(b"0\n")
        expect("produce-busy", [b"0"])
        feed(b"1")
        feed(b"2")
        for kind in (*COPYING, "produce"):
            expect(f"{kind}-idle", VALUES[:2])

        cluster.kill_broker(0)
        (tmp_path / "down").touch()
        for second in range(1, OUTAGE_S + 1):
            programs.set_clocks_ahead(second)
            programs.running["produce-busy"].stdin.write(b"%d\n" % second)
            threading.Event().wait(1.2 * READ_TIMEOUT_S / OUTAGE_S)
        cluster.restart_broker(0)

        feed(b"3")
        for topic in (*sinks, "produce-idle"):
            expect(topic, VALUES)
        expect("produce-busy", [b"%d" % second for second in range(OUTAGE_S + 1)])
        for path in (tmp_path / "consume.out", tmp_path / "consume-group.out"):
            programs.wait(
                f"{path.name} is complete", lambda path=path: set(path.read_bytes().split()) == set(VALUES)
            )
