"""The scenario of test_elastic.py: adds and removes nodes under load, and checks that no record is lost.

The setup is several Ray nodes on this machine (``ray.cluster_utils.Cluster``), each with a directory for its
broker, and one topic with six partitions. A producer sends 200 numbered records per second to the partitions
in turn, each acknowledged separately, while a group of two consumers reads and commits. Meanwhile nodes join,
drain, are killed and return, the metadata actor is killed, and all brokers go through a rolling restart.

For each step, the scenario reports how long the cluster takes to converge (replicas and leaders balanced to
within one, and no broker lagging), and the highest acknowledgement latency during that time. At the end it
reads everything back. An acknowledged record that is missing counts as lost, and a record that appears twice
counts as doubled.

    PYTHONPATH=bench python tests/ray/elastic_scenario.py [--replace-after S] [--json PATH]
"""

from __future__ import annotations

import logging
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import ray
from _ray import kept_to_itself, wait_until
from _report import arguments, console, percentile, write
from failover import Stream, read_back
from ray.cluster_utils import Cluster
from tenacity import Retrying, retry_if_exception_message, stop_after_attempt

import raftlog
from raftlog.actors.cluster.discovery import broker_actor, metadata_actor

if TYPE_CHECKING:
    from raftlog import Log

NAME: Final = "elastic"
TOPIC: Final = "elastic"
GROUP: Final = "readers"
PARTITIONS: Final = 6
REPLICAS: Final = 3
INTERVAL_S: Final = 0.005
READERS: Final = 2
_START_ATTEMPTS: Final = 5
STEP_S: Final = 300.0
LOOK_S: Final = 0.1
STEADY_S: Final = 3.0
REPLACE_AFTER_S: Final = 30.0
"""This is raftlog's default."""


class Nodes:
    """A Ray cluster that starts with a head and two workers. Each node's data directory outlives the node."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._disks: dict[Any, Path] = {}
        head = {"include_dashboard": False, **self._arguments(self._new_disk())}
        self.cluster = Cluster(initialize_head=True, head_node_args=head)
        self.others = [self.add() for _ in range(REPLICAS - 1)]

    def _new_disk(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self._directory, prefix="disk-"))

    def _arguments(self, disk: Path) -> dict[str, Any]:
        return {"num_cpus": 1, "env_vars": {"RAFTLOG_DISK": str(disk)}}

    def add(self, disk: Path | None = None) -> Any:
        """Add a node with the given disk, or with an empty one."""
        disk = disk or self._new_disk()
        # On a busy machine, a raylet exits if its agents do not start within 15 seconds.
        timed_out = retry_if_exception_message(match="The current node timed out")
        attempts = Retrying(retry=timed_out, stop=stop_after_attempt(_START_ATTEMPTS), reraise=True)
        node = attempts(self.cluster.add_node, **self._arguments(disk))
        self._disks[node] = disk
        return node

    def kill(self, node: Any) -> Path:
        """Kill all of a node's processes at once, and return its disk."""
        self.cluster.remove_node(node, allow_graceful=False)
        return self._disks.pop(node)


class Readers:
    """A consumer group that reads and commits throughout the scenario."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._over = threading.Event()
        self._threads = [threading.Thread(target=self._read, daemon=True) for _ in range(READERS)]
        self.seen: list[int] = []
        """The delivered record numbers. A number repeats if another member took over before it
        was committed.
        """
        for thread in self._threads:
            thread.start()

    def _read(self) -> None:
        with self._log.consumer(TOPIC, group=GROUP) as consumer:
            while not self._over.is_set():
                records = consumer.poll(timeout=0.2)
                self.seen += [int.from_bytes(record.value or b"", "big") for record in records]
                if records:
                    consumer.commit()

    def stop(self) -> None:
        """Leave the group."""
        self._over.set()
        for thread in self._threads:
            thread.join()


class Scenario:
    """Runs the steps of the scenario, and measures each one.

    Args:
        nodes: The Ray nodes.
        log: The raftlog cluster on those nodes.
        stream: The producer.
    """

    def __init__(self, nodes: Nodes, log: Log, stream: Stream) -> None:
        self.steps: list[dict[str, Any]] = []
        self._nodes = nodes
        self._log = log
        self._stream = stream

    def run(self) -> None:
        """Run all steps in order."""
        nodes, others = self._nodes, self._nodes.others
        begin = time.perf_counter()
        self._until("the steady phase is over", lambda: time.perf_counter() - begin > STEADY_S)
        with self._step("two nodes join"):
            others += [nodes.add(), nodes.add()]
            self._settled(5)
        with self._step("a node drains"):
            leaving = others.pop(0)
            drained = self._broker_on(leaving)
            self._log.drain([drained])
            self._wait(lambda: not any(drained in held for held in self._holders()), "it holds nothing")
        with self._step("it goes"):
            nodes.kill(leaving)
            self._settled(4)
        with self._step("a node is killed, and comes back with its disk"):
            killed = others.pop(0)
            broker = self._broker_on(killed)
            disk = nodes.kill(killed)
            self._wait(lambda: broker not in self._alive(), "it is missed")
            others.append(nodes.add(disk))
            self._settled(4)
            assert broker in self._alive(), "the broker should return with the same id"
        with self._step("a node is killed for good"):
            nodes.kill(others.pop(0))
            self._settled(3)
        with self._step("a node joins in its place"):
            others.append(nodes.add())
            self._settled(4)
        with self._step("the metadata actor is killed"):
            before = self._metadata_pid()
            ray.kill(metadata_actor(NAME), no_restart=False)
            self._wait(lambda: self._metadata_pid() not in (None, before), "it is back")
            # This returns once the actor has found the brokers.
            ray.get(metadata_actor(NAME).call.remote("bootstrap"), timeout=STEP_S)
            self._settled(4)
        with self._step("all brokers are restarted, one after another"):
            for broker in sorted(self._alive()):
                self._restart(broker)
                self._settled(4)

    def _restart(self, broker_id: int) -> None:
        pid = self._pid(broker_id)
        actor = broker_actor(NAME, broker_id)
        ray.get(actor.call.remote("stop"))
        ray.kill(actor)
        self._wait(lambda: self._pid(broker_id) not in (None, pid), f"broker {broker_id} is back")

    # -- steps -----------------------------------------------------------------------------------------------

    @contextmanager
    def _step(self, name: str) -> Iterator[None]:
        begin = time.perf_counter()
        yield
        end = time.perf_counter()
        times = [
            one.at - one.sent_at
            for one in self._stream.acknowledged
            if one.at >= begin and one.sent_at <= end
        ]
        step = {
            "step": name,
            "seconds": end - begin,
            "p50_ms": percentile(times, 50) * 1e3,
            "worst_ms": max(times) * 1e3,
        }
        self.steps.append(step)
        console.print(f"{name}: {step['seconds']:.1f} s, worst acknowledgement {step['worst_ms']:.0f} ms")

    def _until(self, name: str, condition: Callable[[], bool]) -> None:
        with self._step(name):
            self._wait(condition, name)

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(condition, what, timeout=STEP_S, step=LOOK_S)

    def _settled(self, brokers: int) -> None:
        try:
            self._wait(
                lambda: len(self._alive()) == brokers and self._is_balanced(), f"{brokers} brokers share"
            )
        except TimeoutError as error:
            raise TimeoutError(f"{error}, but: {self._log.describe_cluster()}") from None

    # -- inspection ------------------------------------------------------------------------------------------

    def _alive(self) -> set[int]:
        return {each.id for each in self._log.describe_cluster().brokers if each.state == "alive"}

    def _holders(self) -> list[set[int]]:
        return [set(each.replicas) for each in self._log.describe_topic(TOPIC).partitions]

    def _is_balanced(self) -> bool:
        """Return whether replicas and leaders are balanced over all topics, including internal ones, and the
        test topic is fully replicated.

        Leader counts may differ by two, because the busier broker may lead no partition that the other one
        has a replica of.
        """
        brokers = [each for each in self._log.describe_cluster().brokers if each.state == "alive"]
        held, led = [each.replicas for each in brokers], [each.leaders for each in brokers]
        is_even = max(held) - min(held) <= 1 and max(led) - min(led) <= 2
        partitions = self._log.describe_topic(TOPIC).partitions
        return is_even and all(len(each.replicas) == REPLICAS and not each.lagging for each in partitions)

    def _broker_on(self, node: Any) -> int:
        brokers = self._log.describe_cluster().brokers
        return next(each.id for each in brokers if each.node_id == node.node_id)

    def _pid(self, broker_id: int) -> int | None:
        brokers = self._log.describe_cluster().brokers
        return next((each.pid for each in brokers if each.id == broker_id and each.state == "alive"), None)

    def _metadata_pid(self) -> int | None:
        try:
            return int(ray.get(metadata_actor(NAME).call.remote("pid"), timeout=1.0))
        except ray.exceptions.RayError, ValueError:
            return None


def measure(directory: Path, replace_after: float) -> dict[str, Any]:
    """Run the scenario, and return the measurements of each step and the record counts."""
    nodes = Nodes(directory)
    ray.init(
        address=nodes.cluster.address, namespace="raftlog", log_to_driver=False, logging_level=logging.ERROR
    )
    try:
        with raftlog.start(NAME, data_dir="$RAFTLOG_DISK/data", replace_after=replace_after) as log:
            log.create_topic(TOPIC, partitions=PARTITIONS)
            stream = Stream(log, TOPIC, interval=INTERVAL_S, partitions=PARTITIONS)
            scenario = Scenario(nodes, log, stream)
            scenario._settled(REPLICAS)
            readers = Readers(log)
            stream.start()
            stream.next_after(time.perf_counter())
            try:
                scenario.run()
            finally:
                stream.finish()
            accounts = read_back(log, TOPIC, stream)
            wait_until(
                lambda: len(set(readers.seen)) == stream.sent,
                "the group has read all records",
                timeout=STEP_S,
            )
            readers.stop()
            accounts["read_by_group"] = len(set(readers.seen))
            accounts["read_again_by_group"] = len(readers.seen) - accounts["read_by_group"]
            raftlog.shutdown(NAME, force=True)
    finally:
        ray.shutdown()
        nodes.cluster.shutdown()
    return {"steps": scenario.steps, "records": accounts}


def main() -> int:
    """Run the scenario and report its results. Return 1 if a send failed, or if a record was lost, duplicated
    or moved.
    """
    parser = arguments(__doc__)
    parser.add_argument(
        "--replace-after",
        type=float,
        default=REPLACE_AFTER_S,
        metavar="S",
        help="seconds for which a broker may be away before its replicas are made anew (default: raftlog's)",
    )
    options = parser.parse_args()
    with kept_to_itself(), tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory:
        result = measure(Path(directory), options.replace_after)
    console.print(result["records"])
    write(options.json, result)
    records = result["records"]
    return 1 if any(records[key] for key in ("failed", "lost", "doubled", "moved")) else 0


if __name__ == "__main__":
    sys.exit(main())
