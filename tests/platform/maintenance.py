"""The maintenance that operators and platforms do on a cluster, and what must hold after each step."""

from __future__ import annotations

import random
import re
import shlex
from pathlib import Path

import pytest
from earlier_code import ROOT
from waiting import until, until_passes

from raftlog.client.admin.descriptions import BrokerDescription
from raftlog.errors import RaftlogError
from raftlog.storage import manifest
from raftlog.storage.checked_file import decode_checked_as
from tests.platform.kubernetes import HEAD, MANIFEST, Kubernetes
from tests.platform.writer import TOPIC, Writer


class Maintenance:
    """Starts raftlog on the pods. Each public method after ``check`` is a step that a sequence can take.

    Args:
        pods: a RayCluster whose pods have not been started yet.
        rng: chooses pods, and their order.
    """

    def __init__(self, pods: Kubernetes, rng: random.Random) -> None:
        self._pods = pods
        self._rng = rng
        self._brokers: dict[str, int] = {}
        """The id of the one broker that each pod is expected to have."""
        self._writer: Writer | None = None

    @property
    def writer(self) -> Writer:
        assert self._writer is not None, "start() has not been called"
        return self._writer

    def start(self, *options: str) -> None:
        """Start the pods, run the manifest's own ``raftlog start`` with more options, and begin to write."""
        for pod in (HEAD, *self._pods.workers):
            self._pods.start(pod)
        documented = re.findall(r"-- raftlog (start .*)", MANIFEST.with_name("raycluster.yaml").read_text())[
            0
        ]
        self._raftlog(*shlex.split(documented.replace(" /data/", f" {self._pods.data}/")), *options)
        for pod in self._pods.workers:
            self._expect_new_broker(pod)
        self._writer = Writer(self._raftlog)

    def close(self) -> None:
        """Stop the writer and kill all pods."""
        try:
            if self._writer is not None:
                self._writer.close()
        finally:
            self._pods.cut_power()

    def check(self) -> int:
        """Wait until the cluster has settled, check it, and return the number of acknowledged records."""
        until_passes(self._check_brokers)
        until_passes(lambda: self._raftlog("health"))
        self._check_volumes()
        return self.writer.check()

    def rolling_restart(self) -> None:
        """Replace the worker pods one by one. Brokers must stop cleanly, and no replica may be copied."""
        before = self._replicas()
        for pod in self._shuffled_workers():
            self._pods.delete(pod)
            self._check_stopped_cleanly(pod)
            self._bring_back(pod)
        self._check_nothing_was_copied(before)

    def drain_and_return(self) -> None:
        """Drain a node with a deadline, which announces a restart. No replica may be copied."""
        before = self._replicas()
        self._drain_and_replace_pod("--deadline-remaining-seconds=300")
        self._check_nothing_was_copied(before)

    def retire_and_return(self) -> None:
        """Drain a node without a deadline, which retires it, and then bring it back after all."""
        self._drain_and_replace_pod()
        until_passes(self._check_brokers)
        until("the replicas are balanced", self._is_balanced)

    def head_restart(self) -> None:
        """Replace the head's pod. Writes must continue while there is no head."""
        self._pods.delete(HEAD)
        self.writer.wait_for_progress()
        self._pods.start(HEAD)
        until_passes(lambda: self._raftlog("rebalance", "--dry-run"))  # only the metadata actor can respond

    def power_cut(self) -> None:
        """Kill all pods at once, and bring them back one by one."""
        self._pods.cut_power()
        self._bring_all_back()

    def delete_all_pods(self) -> None:
        """Delete all pods at once, as when a node pool is replaced, and bring them back one by one."""
        self._pods.delete(HEAD, *self._pods.workers)
        for pod in self._pods.workers:
            self._check_stopped_cleanly(pod)
        self._bring_all_back()

    def scale_up(self) -> None:
        """Add a worker group. Its pod must get a broker, which takes over replicas."""
        pod = self._pods.add_group()
        self._pods.start(pod)
        self._expect_new_broker(pod)
        until_passes(self._check_brokers)
        until("the new broker has replicas", lambda: self._broker_of(pod).replicas > 0)
        until("the replicas are balanced", self._is_balanced)

    def scale_down(self) -> None:
        """Drain a broker with ``raftlog drain``, and remove its worker group when it is empty."""
        pod = self._rng.choice(self._pods.workers)
        self._raftlog("drain", str(self._brokers[pod]))

        def is_empty() -> bool:
            broker = self._broker_of(pod)
            return broker.state != "alive" and broker.replicas == 0

        until(f"the broker of {pod} is empty", is_empty)
        self._pods.remove_group(pod)
        del self._brokers[pod]

    def upgrade(self) -> None:
        """Upgrade to this checkout by the steps of "Upgrade on Kubernetes" in docs/CHANGE.md."""
        before = self._replicas()
        self._pods.image = ROOT
        self._pods.delete(HEAD)
        self._pods.start(HEAD)
        for pod in self._pods.workers:
            self._pods.delete(pod)
            self._bring_back(pod)
        self._raftlog("upgrade")
        self._check_nothing_was_copied(before)

    def _raftlog(self, *arguments: str, input: str = "") -> str:
        done = self._pods.run(HEAD, "raftlog", *arguments, input=input)
        assert done.returncode == 0, f"raftlog {shlex.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stdout

    def _shuffled_workers(self) -> list[str]:
        return self._rng.sample(self._pods.workers, len(self._pods.workers))

    def _drain_and_replace_pod(self, *options: str) -> None:
        pod = self._rng.choice(self._pods.workers)
        broker = self._broker_of(pod)
        reason = ["--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=maintenance"]
        done = self._pods.run(HEAD, "ray", "drain-node", f"--node-id={broker.node_id}", *reason, *options)
        assert done.returncode == 0, done.stdout + done.stderr
        until(f"broker {broker.id} is draining", lambda: self._broker_of(pod).state != "alive")
        until(f"broker {broker.id} leads nothing", lambda: self._broker_of(pod).leaders == 0)
        self._pods.delete(pod)
        self._check_stopped_cleanly(pod)
        self._bring_back(pod)

    def _bring_back(self, pod: str) -> None:
        self.writer.wait_for_progress()  # the returning broker has to catch up
        self._pods.start(pod)
        until(f"{pod} is ready", lambda: self._pods.is_ready(pod))

    def _bring_all_back(self) -> None:
        """Start all pods again. Nobody runs ``raftlog start``: Ray restarts the metadata actor by itself."""
        self._pods.start(HEAD)  # KubeRay holds back the workers until the head responds
        first, *others = self._shuffled_workers()
        self._pods.start(first)
        # This command waits for the restarted metadata actor, which meanwhile sees only one of the disks. The
        # actor must not conclude that the others are lost.
        alone = self._pods.run(HEAD, "raftlog", "health")
        assert alone.returncode != 0, f"with only {first}, raftlog health says: {alone.stdout}"
        for pod in others:
            self._pods.start(pod)
        until_passes(lambda: self._raftlog("health"))
        self.writer.reconnect()

    def _folders(self, pod: str) -> list[Path]:
        """Return the brokers' folders on a pod's volume, including any that were set aside."""
        return sorted(self._pods.volume(pod).glob("raftlog/broker-*"))

    def _expect_new_broker(self, pod: str) -> None:
        until(f"{pod} has a broker", lambda: self._folders(pod))
        self._brokers[pod] = int(self._folders(pod)[0].name.removeprefix("broker-"))

    def _broker_of(self, pod: str) -> BrokerDescription:
        return next(
            each for each in self.writer.log.describe_cluster().brokers if each.id == self._brokers[pod]
        )

    def _is_balanced(self) -> bool:
        counts = [
            each.replicas for each in self.writer.log.describe_cluster().brokers if each.state == "alive"
        ]
        partitions = self.writer.log.describe_topic(TOPIC).partitions
        return max(counts) - min(counts) <= 1 and sum(counts) == sum(
            len(each.replicas) for each in partitions
        )

    def _manifest(self, pod: str) -> manifest.Manifest:
        path = self._folders(pod)[0] / manifest.MANIFEST_PATH
        return decode_checked_as(
            manifest.Manifest, manifest._MAGIC, manifest._VERSION, path.read_bytes(), path.name
        )

    def _replicas(self) -> dict[str, set[int]]:
        """Return the ids of the replicas on each volume. A copied replica has a new id."""
        return {pod: {each.replica_id for each in self._manifest(pod).replicas} for pod in self._brokers}

    def _check_nothing_was_copied(self, before: dict[str, set[int]]) -> None:
        until_passes(self._check_brokers)
        after = self._replicas()
        assert all(after[pod] <= before[pod] for pod in after), f"replicas were copied: {before} -> {after}"

    def _check_stopped_cleanly(self, pod: str) -> None:
        assert self._manifest(pod).clean, f"the broker of {pod} did not stop cleanly"

    def _check_volumes(self) -> None:
        for pod, broker in self._brokers.items():
            names = [folder.name for folder in self._folders(pod)]
            if names != [f"broker-{broker}"]:
                # This is not an AssertionError, because waiting would not make the folder disappear.
                pytest.fail(f"expected only broker-{broker} on the volume of {pod}, found {names}")

    def _check_brokers(self) -> None:
        """Check that each pod runs its own broker, and that the loss of any pod would leave majorities."""
        self._check_volumes()
        try:
            cluster = self.writer.log.describe_cluster()
            topics = [*cluster.internal, self.writer.log.describe_topic(TOPIC)]
        except RaftlogError as error:
            raise AssertionError(f"the cluster cannot be described: {error}") from error
        # A broker that was drained and removed stays in the list, empty, for --replace-after.
        brokers = [each for each in cluster.brokers if each.state != "lost" or each.replicas]
        assert {each.id: each.state for each in brokers} == dict.fromkeys(self._brokers.values(), "alive")
        node_of = {each.id: each.node_id for each in brokers}
        assert len(set(node_of.values())) == len(brokers), f"two brokers share a node: {node_of}"
        for group in (cluster.metadata, *(each for topic in topics for each in topic.partitions)):
            assert group is not None, "no broker has described the metadata"
            assert group.leader is not None, group
            assert set(group.lagging).isdisjoint(group.replicas), group
            for node in node_of.values():
                left = [each for each in group.replicas if node_of.get(each, node) != node]
                assert 2 * len(left) > len(group.replicas), f"no majority without node {node}: {group}"
