"""Starts Ray clusters for tests with ``ray start``, as an operator would: a head and workers, each with its
own disk. The helpers can also kill individual nodes.

Nothing here depends on the machine's speed. Ray's timeouts are raised where possible, and a node that misses
the one fixed timeout is started again.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from waiting import until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import ray
    from ray._private import ray_constants

import raftlog
from raftlog.errors import RaftlogError

BIN = Path(sys.executable).parent
START_ATTEMPTS = 5
"""How many times to try starting a node. A port that was free when it was chosen may be taken before the node
binds it. A raylet also exits if its dashboard agent, which first imports much of Ray, is not listening within
15 seconds.
"""
PORTS = (
    "dashboard-agent-listen-port",
    "dashboard-agent-grpc-port",
    "runtime-env-agent-port",
    "metrics-export-port",
)
"""The port options of a node's agents. They are set explicitly, because an agent that chooses its own port
must report it to the raylet before a timeout.
"""
PATIENT = {
    "RAY_worker_niceness": "0",  # At the default niceness of 15, workers starve on a busy machine.
    "RAY_agent_register_timeout_ms": "600000",
    "RAY_worker_register_timeout_seconds": "600",
    # A long timeout does not delay the detection of a dead node, which refuses connections immediately.
    "RAY_health_check_timeout_ms": "60000",
}
SECRET = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "cd" * 32}
LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
"""Without this setting, Ray replaces 127.0.0.1 with the machine's address and listens there. Ray's clients
need the setting too.
"""
_RAY_WITH_WORKERS = """
import types
from ray.scripts import scripts
scripts.ray_constants = types.SimpleNamespace(**vars(scripts.ray_constants) | {"ENABLE_RAY_CLUSTER": True})
scripts.main()
"""
"""A patched ``ray`` command. With LOOPBACK, the real command refuses to start any node except the head."""


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def all_caught_up(log: raftlog.Log, topic: str) -> bool:
    try:
        partitions = log.describe_topic(topic).partitions
        brokers = log.describe_cluster().brokers
    except RaftlogError:
        return False
    return all(one.leader is not None and not one.lagging for one in partitions) and all(
        broker.state == "alive" for broker in brokers
    )


def values_of(log: raftlog.Log, topic: str) -> list[bytes]:
    with log.consumer(topic) as consumer:
        return [record.value for record in consumer.records(until="end")]


def descendants(pid: int) -> list[int]:
    """Return the ids of all direct and indirect child processes, as listed in /proc."""
    children: dict[int, list[int]] = {}
    for status in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has just exited.
            fields = status.read_text().rpartition(")")[2].split()
            children.setdefault(int(fields[1]), []).append(int(status.parent.name))
    found = list(children.get(pid, ()))
    for child in found:
        found += children.get(child, ())
    return found


def keep_to_itself(home: Path) -> dict[str, str]:
    """Return environment variables that keep a head node from contacting anything outside this machine.

    By default, Ray queries cloud metadata addresses to find out where it runs. It also sends a usage report
    even if usage statistics are disabled.
    """
    home.mkdir(exist_ok=True)
    (home / "ray_bootstrap_config.yaml").write_text("provider: {type: local}\n")
    nowhere = f"http://127.0.0.1:{free_port()}/"
    return {"HOME": str(home), "RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": nowhere}


@contextlib.contextmanager
def local_ray(**environment: str) -> Iterator[RayNodes]:
    """Start a one-node Ray cluster, and attach this process to it with Ray's logging turned down.

    Args:
        environment: Additional environment variables for the node's processes.
    """
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as path:
        environment = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))} | environment
        nodes = RayNodes(Path(path), path, 1, cpus=2, **environment)
        try:
            with attached_to(nodes):
                yield nodes
        finally:
            nodes.kill()


@contextlib.contextmanager
def attached_to(nodes: RayNodes) -> Iterator[None]:
    """Attach this process to a Ray cluster. Afterwards, return to the one that other tests share, if any."""
    shared = ray.get_runtime_context().gcs_address if ray.is_initialized() else None
    before = {name: os.environ.get(name) for name in nodes.settings}
    ray.shutdown()
    os.environ.update(nodes.settings)
    try:
        ray.init(nodes.address, log_to_driver=False, logging_level="ERROR")
        yield
    finally:
        ray.shutdown()
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
        if shared is not None:
            ray.init(shared, log_to_driver=False, logging_level="ERROR")


def ray_of_all() -> contextlib.AbstractContextManager[object]:
    """Use the running Ray cluster, or start a local one. Tests that do not disturb Ray itself share it."""
    return contextlib.nullcontext() if ray.is_initialized() else local_ray()


def start_node(
    arguments: Sequence[str],
    output: Path,
    environment: Mapping[str, str],
    wrapper: Sequence[str] = (),
    programs: Path = BIN,
) -> tuple[subprocess.Popen[bytes], dict[str, int]]:
    """Run ``ray start`` on the loopback interface, and wait until the node is running.

    Args:
        arguments: The arguments of ``ray``, except for the ports of the node's agents.
        output: The file that receives the command's output.
        environment: The environment of the node's processes.
        wrapper: A command prefix, for example to run ``ray`` in a container.
        programs: The folder with the node's ``python``.

    Returns:
        The process, which has its own session, and the agents' ports by name.
    """

    def runs() -> bool:
        ended = node.poll() is not None
        assert not ended, f"ray start ended: {output.read_text()[-2000:]}"
        return "Ray runtime started" in output.read_text()

    for attempt in range(START_ATTEMPTS):
        ports = {name: free_port() for name in PORTS}
        options = [*(f"--{name}={port}" for name, port in ports.items()), "--block", "--disable-usage-stats"]
        with output.open("wb") as said:
            node = subprocess.Popen(
                [
                    *wrapper,
                    programs / Path(sys.executable).name,
                    "-c",
                    _RAY_WITH_WORKERS,
                    *arguments,
                    *options,
                ],
                stdout=said,
                stderr=said,
                env={**environment, **LOOPBACK},
                start_new_session=True,
            )
        try:
            until("the node runs", runs)
        except BaseException as error:  # Clean up on KeyboardInterrupt too.
            kill_tree(node)
            if not isinstance(error, AssertionError) or attempt == START_ATTEMPTS - 1:
                raise
        else:
            break
    return node, ports


def kill_tree(*nodes: subprocess.Popen[bytes]) -> None:
    """Send SIGKILL to these processes and all their descendants, and wait until they are gone."""
    pids = [pid for node in nodes if node.poll() is None for pid in (node.pid, *descendants(node.pid))]
    for pid in pids:
        # The process may already have exited because an earlier one in the list was killed.
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for node in nodes:
        node.wait()
    until("the node's processes have ended", lambda: not any(Path(f"/proc/{pid}").exists() for pid in pids))


class RayNodes:
    """A Ray cluster whose nodes all run on this machine.

    Args:
        disks: The folder for the nodes' disks. On node N, ``$RAFTLOG_DISK`` is its subfolder ``disk-N``.
        sessions: Ray's temporary directory. The path must be short, because Ray creates sockets under it.
        count: The number of nodes.
        cpus: The number of CPUs per node.
        dashboard: Whether the head runs Ray's dashboard, which deployments need.
        programs: The folder with ``python`` and ``raftlog``. Tests may change this attribute.
        environment: Additional environment variables for the nodes' processes.
    """

    def __init__(
        self,
        disks: Path,
        sessions: str,
        count: int,
        cpus: int = 1,
        *,
        dashboard: bool = False,
        programs: Path = BIN,
        **environment: str,
    ) -> None:
        assert " " not in sys.executable, "`ray start` fails if the path of Python contains a space"
        self.address = f"127.0.0.1:{free_port()}"
        self.client_address = f"ray://127.0.0.1:{free_port()}"
        self.metrics_ports: dict[int, int] = {}
        self.settings = {**SECRET, **PATIENT, **LOOPBACK, **environment}
        # Apply LOOPBACK to this process, which has already imported Ray.
        ray_constants.ENABLE_RAY_CLUSTER = False
        self.environment = {**os.environ, **self.settings, "RAY_ADDRESS": self.address}
        self.programs = programs
        self._cpus = cpus
        self._disks = disks
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}
        port, client_port = (each.rpartition(":")[2] for each in (self.address, self.client_address))
        self._head = [
            "--head",
            f"--port={port}",
            f"--ray-client-server-port={client_port}",
            f"--include-dashboard={str(dashboard).lower()}",
            *([f"--dashboard-port={free_port()}"] if dashboard else []),
            f"--temp-dir={sessions}",
            # Leave out the autoscaler's monitor to save CPU time, because Ray's agents must start within 15
            # seconds.
            *([] if count > 1 else ["--no-monitor"]),
        ]
        try:
            for number in range(count):
                self.start(number)
            if count > 1:
                self.until_alive(count)
        except BaseException:  # Clean up on KeyboardInterrupt too.
            self.kill()
            raise

    def start(self, number: int, *options: str) -> None:
        """Start Ray on a node and wait until it is running, because nodes that start concurrently on one
        machine interfere with each other. Node 0 is the head.
        """
        self._nodes[number], ports = start_node(
            [
                "start",
                *([f"--address={self.address}"] if number else self._head),
                "--node-ip-address=127.0.0.1",
                f"--num-cpus={self._cpus}",
                "--include-log-monitor=false",
                *options,
            ],
            self._disks / f"ray-start-{number}.txt",
            {
                **os.environ,
                **self.settings,
                **({} if number else keep_to_itself(self._disks / "home")),
                "RAFTLOG_DISK": str(self._disks / f"disk-{number}"),
            },
            programs=self.programs,
        )
        self.metrics_ports[number] = ports["metrics-export-port"]

    def run(self, *command: str, input: str | None = None) -> subprocess.CompletedProcess[str]:
        """Run a ``ray`` or ``raftlog`` command against this cluster, as a user would."""
        program = [str(self.programs / command[0]), *command[1:]]
        return subprocess.run(program, capture_output=True, text=True, env=self.environment, input=input)

    def raftlog(self, *arguments: str, input: str | None = None) -> str:
        """Run a ``raftlog`` command, assert that it succeeds, and return its output."""
        done = self.run("raftlog", *arguments, input=input)
        assert done.returncode == 0, (arguments, done.stdout, done.stderr)
        return done.stdout

    def values(self, topic: str) -> list[int]:
        """The numbers that were produced to a topic, sorted."""
        return sorted(map(int, self.raftlog("consume", topic, "--format", "%v").split()))

    def until_alive(self, nodes: int) -> None:
        def are_there() -> bool:
            return self.run("ray", "status").stdout.count(" 1 node_") == nodes

        until(f"Ray has {nodes} nodes", are_there)

    def processes(self, number: int) -> list[int]:
        """Return the ids of a node's processes, or none if the node was killed."""
        return descendants(self._nodes[number].pid) if number in self._nodes else []

    def kill(self, *numbers: int) -> None:
        """SIGKILL every process of these nodes (of all, if none is named), by its id."""
        kill_tree(*(self._nodes.pop(number) for number in numbers or list(self._nodes)))
