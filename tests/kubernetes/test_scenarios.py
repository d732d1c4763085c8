"""Tests maintenance operations and outages on a real Kubernetes, while two producers write.

After each ``step``, the cluster must become healthy without further help, and must have every acknowledged
record once. Unless the step has an outage, no write may fail either. A scenario reuses the installation of
the one before it, but can also run alone.
"""

from __future__ import annotations

import json

import pytest

from tests.kubernetes import installation, pipeline, producers, volumes
from tests.kubernetes.installation import (
    RAY_PODS,
    broker_pods,
    delete_ray_cluster,
    head_pod,
    helm,
    on_head,
    pods_that_say,
    raftlog,
    step,
)
from tests.kubernetes.rig import machines
from tests.kubernetes.rig.cache import ROOT
from tests.kubernetes.rig.kubectl import emptied_volumes, kubectl, lose_volume, pods, ready_nodes, uids
from tests.kubernetes.rig.machines import STEADY_NODE, until

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3600)]
_NO_DATA = "no node of the Ray cluster has the data"


def test_1_installation_and_a_ray_job(nothing_installed):
    with step("helm install"):
        installation.install()
        assert installation.why_not_healthy() == ""
    with step("run the example RayJob"):
        output = installation.run_job((ROOT / "deploy/kuberay/rayjob.yaml").read_text())
        assert "1000 orders, 1000 invoices" in output


def test_raftlog_breaks_no_package_of_the_image(installed):
    assert on_head("pip", "check") == "No broken requirements found.\n"
    on_head("python", "-c", "import boto3, msal")


def test_the_rig_keeps_to_itself(installed):
    interfaces = {each["ifname"] for each in json.loads(machines.run("ip", "-json", "link", "show", "up"))}
    assert interfaces == {"lo", "br0", *machines.NODES}
    assert machines.run("ip", "route", "show", "default") == ""
    assert on_head("cat", "ray_bootstrap_config.yaml") == "provider: {type: local}\n"
    assert on_head("printenv", "RAY_USAGE_STATS_ENABLED") == "0\n"


def test_2_deleted_pods(installed):
    with step("delete a broker's pod"):
        kubectl("delete", "pod", broker_pods()[0].name)

    before = uids(broker_pods())
    with step("delete the head's pod"):
        # While all nodes are cordoned, the new head cannot start.
        kubectl("cordon", *machines.NODES)
        kubectl("delete", "pod", head_pod().name)
        producers.wait_for_progress()
        kubectl("uncordon", *machines.NODES)
    assert uids(broker_pods()) == before

    with step("delete Redis with its data", has_outage=True):
        kubectl("delete", "pvc/data-raftlog-redis-0", "pod/raftlog-redis-0")
        until("a new Redis is ready", node_with_redis)
    # The running head still has Ray's state in memory, so the loss of Redis's data shows only after it
    # restarts.
    with step("delete the head's pod after the loss of Redis's data", has_outage=True):
        kubectl("delete", "pod", head_pod().name)


def test_3_drained_nodes_and_power_cuts(installed):
    node = node_with_a_broker()
    with step(f"kubectl drain {node}"):
        kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=10m")
    assert node not in {pod.node for pod in pods(RAY_PODS)}
    kubectl("uncordon", node)

    node = node_with_a_broker()
    with step(f"{node} loses power and returns"):
        power_cycle(node)

    node = head_pod().node if head_pod().node != STEADY_NODE else node_with_a_broker()
    with step(f"{node} loses power and is deleted, as a cloud would do it"):
        lose_node(node)
    machines.set_power(node, is_on=True)
    until(f"{node} has joined again", lambda: node in ready_nodes())


def test_4_recreated_ray_cluster(installed):
    manifest = machines.run("helm", "get", "manifest", "raftlog")
    with step("delete and recreate the RayCluster", has_outage=True):
        delete_ray_cluster()
        kubectl("apply", "-f", "-", input=manifest)

    with step("recreate the RayCluster on empty volumes, and then on the old ones", has_outage=True):
        delete_ray_cluster()
        # The first deletion cannot check this. If the head has just lost power in another scenario, a pod may
        # still be connected to that head, and then cannot announce that it is stopping.
        assert len(volumes.brokers_that_stopped_cleanly()) == 3
        with emptied_volumes(f"raftlog-data-{number}" for number in range(3)) as folders:
            kubectl("apply", "-f", "-", input=manifest)
            until("each broker's pod says why it is not ready", lambda: len(pods_that_say(_NO_DATA)) == 3)
            assert not any(pod.is_ready for pod in broker_pods())
            delete_ray_cluster()
            assert [path for folder in folders for path in folder.rglob("*") if path.is_file()] == []
        helm("upgrade")

    with step("helm uninstall, and helm install on the volumes that remain", has_outage=True):
        installation.uninstall()
        assert pods(RAY_PODS) == []
        helm("install")


def test_5_four_brokers_and_back(installed):
    before = uids(broker_pods())
    with step("helm upgrade to four brokers", brokers=4, moves_replicas=True):
        helm("upgrade", brokers={"count": 4})
        until("all four brokers have replicas", lambda: len(brokers_with_replicas()) == 4, every_s=5)
    with step("helm upgrade back to three brokers", moves_replicas=True):
        helm("upgrade")
        assert brokers_with_replicas() == {pod.name for pod in broker_pods()}
    assert uids(broker_pods()) == before


def test_a_lost_volume_is_replaced(installed):
    """The commands are those of "Replace a lost volume" in docs/operate/kubernetes.md."""
    node = node_with_a_broker()
    (group,) = [pod.group for pod in broker_pods() if pod.node == node]
    claim = f"raftlog-data-{group.removeprefix('broker-')}"
    before = {each["id"] for each in installation.brokers()}
    with step(f"{node} is lost with its volume, and the volume is replaced", moves_replicas=True):
        lose_node(node, with_claim=claim)
        until("a new pod waits for the volume", lambda: group in groups_without_a_node())
        kubectl("delete", "pvc", claim, "--wait=false")
        kubectl("delete", "pod", "--selector", f"ray.io/cluster=raftlog,ray.io/group={group}")
        kubectl("wait", "--for=delete", f"pvc/{claim}", "--timeout=10m")
        helm("upgrade")
    (new,) = [
        each for each in installation.brokers() if each["state"] == "alive" and each["id"] not in before
    ]
    assert new["worker_group"] == group
    assert brokers_with_replicas() == {pod.name for pod in broker_pods()}
    machines.set_power(node, is_on=True)
    until(f"{node} has joined again", lambda: node in ready_nodes())


@pytest.mark.parametrize("outcome", ["returns", "is deleted"])
def test_redis_loses_power(installed, outcome):
    node = min(pod.node for pod in broker_pods() if pod.node not in (STEADY_NODE, head_pod().node))
    others = [each for each in machines.NODES if each != node]
    with step(f"Redis moves to {node}, which has a broker but not the head"):
        kubectl("cordon", *others)
        kubectl("delete", "pod", "raftlog-redis-0")
        assert until("a new Redis is ready", node_with_redis) == node
        kubectl("uncordon", *others)
    with step(f"{node} loses power and {outcome}"):
        if outcome == "returns":
            power_cycle(node)
        else:
            lose_node(node)
    if outcome == "is deleted":
        machines.set_power(node, is_on=True)
        until(f"{node} has joined again", lambda: node in ready_nodes())


def test_redis_hangs_without_a_restart_of_the_head(installed):
    head = head_pod().name
    restarts = ("get", "pod", head, "--output=jsonpath={.status.containerStatuses[0].restartCount}")
    before = kubectl(*restarts)
    with step("Redis does not respond for 90 seconds"):
        pause = 'export REDISCLI_AUTH="$REDIS_PASSWORD"; redis-cli client pause 90000 && redis-cli ping'
        assert kubectl("exec", "raftlog-redis-0", "--", "sh", "-c", pause).split() == ["OK", "PONG"]
    assert "raftlog cannot check Redis" in kubectl("logs", head, "--since=5m")
    assert kubectl(*restarts) == before


def test_6_an_autoscaled_pool(installed):
    resources = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "4Gi"}}
    group = {"minReplicas": 0, "maxReplicas": 2, "labels": {"purpose": "pool"}, "resources": resources}
    with step("helm upgrade adds an autoscaled worker group"):
        helm("upgrade", workerGroups={"pool": group}, autoscalerOptions={"idleTimeoutSeconds": 10})
    assert pods("ray.io/group=pool") == []

    tasks = [f"task-{number}" for number in range(100)]
    with step("records arrive, and the pool's worker gets a new pod"):
        installation.create_topic("tasks")
        installation.create_topic("results")
        installation.submit_job("pool")
        raftlog("produce", "tasks", input="\n".join(tasks))
        (pod,) = until("the autoscaler adds a pod", lambda: pods("ray.io/group=pool"))
        until("all tasks are done", lambda: len(producers.read("results")) >= len(tasks), every_s=5)

    with step("the pool is idle for five minutes, and the pod is removed"):
        until("the autoscaler removes the pod", lambda: not pods("ray.io/group=pool"), every_s=5)
    assert installation.job_status("pool")["jobStatus"] == "RUNNING"
    assert sorted(each.value for each in producers.read("results")) == sorted(
        f"{each} {pod.name}" for each in tasks
    )
    kubectl("delete", "rayjob", "pool")


@pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")
def test_7_deployed_programs_return(nothing_installed):
    installation.install(**pipeline.create_shared_folder())
    with step("deploy a model, a window and a table loader"):
        pipeline.deploy()
        pipeline.send(range(1, 105))
        pipeline.check_results(105)
    with step("delete and recreate the RayCluster", has_outage=True):
        manifest = machines.run("helm", "get", "manifest", "raftlog")
        # Send more readings, so that the cluster is deleted with a window open and possibly with work in
        # flight.
        pipeline.send(range(105, 2005))
        delete_ray_cluster()
        kubectl("apply", "-f", "-", input=manifest)
        installation.wait_until_healthy()
        pipeline.send(range(2005, 2105))
        pipeline.check_results(2105)


def test_rocksdb_and_drains_by_ray(nothing_installed):
    """Ray's head keeps its state in RocksDB instead of Redis, and nodes are drained through Ray, not
    kubectl.
    """
    installation.install(head={"faultTolerance": "rocksdb"})
    with step("delete the head's pod"):
        kubectl("delete", "pod", head_pod().name)
    with step("Ray drains a node with a deadline, which announces a restart"):
        drain_and_replace_a_pod("--deadline-remaining-seconds=300")
    with step("Ray drains a node for good, but the pod's volume returns", moves_replicas=True):
        drain_and_replace_a_pod()
    with step("delete all pods at once", has_outage=True):
        kubectl("delete", "pods", "--selector", RAY_PODS)


def drain_and_replace_a_pod(*options: str) -> None:
    broker = installation.brokers()[0]
    reason = ("--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=maintenance")
    on_head("ray", "drain-node", f"--node-id={broker['node_id']}", *reason, *options)

    def has_handed_over() -> bool:
        (now,) = [each for each in installation.brokers() if each["id"] == broker["id"]]
        return now["state"] != "alive" and now["leaders"] == 0

    until(f"broker {broker['id']} is draining, and leads no partition", has_handed_over)
    kubectl("delete", "pod", broker["pod"], "--ignore-not-found")


def node_with_a_broker() -> str:
    return min(pod.node for pod in broker_pods() if pod.node != STEADY_NODE)


def cut_power(node: str) -> None:
    """Turn a node off, and wait until Kubernetes has noticed. Writes must continue without the node."""
    machines.set_power(node, is_on=False)
    producers.wait_for_progress()
    until(f"Kubernetes notices that {node} is gone", lambda: node not in ready_nodes())


def power_cycle(node: str) -> None:
    cut_power(node)
    machines.set_power(node, is_on=True)
    until(f"{node} is ready", lambda: node in ready_nodes())


def lose_node(node: str, *, with_claim: str | None = None) -> None:
    cut_power(node)
    if with_claim:
        lose_volume(with_claim)
    kubectl("delete", "node", node)


def node_with_redis() -> str | None:
    return next((pod.node for pod in pods("app=raftlog-redis") if pod.is_ready), None)


def groups_without_a_node() -> set[str | None]:
    return {pod.group for pod in broker_pods() if not pod.node}


def brokers_with_replicas() -> set[str]:
    """Return the pods of the brokers that have replicas."""
    return {broker["pod"] for broker in installation.brokers() if broker["replicas"]}
