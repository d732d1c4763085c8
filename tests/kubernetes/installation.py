"""Installs, inspects and removes the Helm release ``raftlog``, with the commands that an operator would use.

These functions keep no state in Python, so a later process can continue with the same installation.
"""

from __future__ import annotations

import base64
import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import yaml

from tests.kubernetes import producers, volumes
from tests.kubernetes.programs.client import PARTITIONS, TOPIC
from tests.kubernetes.rig import machines
from tests.kubernetes.rig.cache import ROOT, RigError
from tests.kubernetes.rig.kubectl import Pod, apply, get, kubectl, pods, provide_volumes, ready_nodes
from tests.kubernetes.rig.machines import until

CHART = ROOT / "deploy/helm/raftlog"
VALUES = Path(__file__).with_name("values.yaml")
RAY_PODS = "ray.io/cluster=raftlog,ray.io/node-type in (head,worker)"
_WAIT = ("--wait", "--wait-for-jobs", "--timeout=30m")


def helm(action: str, *options: str, chart: Path = CHART, **values: object) -> None:
    """Run ``helm install`` or ``helm upgrade``, with ``values`` in addition to those in values.yaml."""
    files = ("--values", VALUES, "--values", "-")
    machines.run("helm", action, "raftlog", chart, *files, *_WAIT, *options, input=json.dumps(values))


def roll_back() -> None:
    machines.run("helm", "rollback", "raftlog", *_WAIT)


def uninstall() -> None:
    machines.run("helm", "uninstall", "raftlog", "--wait", "--timeout=30m")


def render(**values: object) -> list[dict]:
    """Return the objects that a GitOps tool compares, which excludes the hooks."""
    files = ("--values", VALUES, "--values", "-")
    text = machines.run("helm", "template", "raftlog", CHART, "--no-hooks", *files, input=json.dumps(values))
    return [each for each in yaml.safe_load_all(text) if each]


def sync(objects: list[dict]) -> None:
    """Apply rendered objects without Helm and without pruning, and wait for their Job if they have one."""
    kubectl("apply", "--server-side", "--force-conflicts", "-f", "-", input=yaml.safe_dump_all(objects))
    for name in [each["metadata"]["name"] for each in objects if each["kind"] == "Job"]:
        assert wait_for_job(name), setup_log()


def wait_for_job(name: str) -> bool:
    """Wait until a Job has ended, and return whether it has succeeded."""
    query = ("get", "job", name, "--output=jsonpath={.status.conditions[*].type}")
    ended = until(f"the Job {name} ends", lambda: {"Complete", "Failed"} & set(kubectl(*query).split()))
    return ended == {"Complete"}


def setup_log() -> str:
    return kubectl("logs", "--selector=app=raftlog-setup", "--tail=-1")


def enforce_pod_security(level: str) -> None:
    """Set the level that new pods must meet. Running pods stay."""
    kubectl("label", "--overwrite", "namespace", "default", f"pod-security.kubernetes.io/enforce={level}")


def on_head(*command: object, input: str = "") -> str:
    """Run a command in the pod of Ray's head, and return its output."""
    head = ("service/raftlog-head-svc", "--container=ray-head")
    return kubectl("exec", "--stdin", *head, "--", *command, input=input)


def raftlog(*arguments: object, input: str = "") -> str:
    return on_head("raftlog", *arguments, input=input)


def install(**values: object) -> None:
    """Install the chart, and start the producers."""
    helm("install", **values)
    create_topic(TOPIC)
    producers.start(first_password())


def first_password() -> str:
    password = kubectl("get", "secret", "raftlog-user", "--output=jsonpath={.data.password}")
    return base64.b64decode(password).decode()


def is_as_installed() -> bool:
    """Return whether the release has only the values in values.yaml, and the producers are running."""
    if not producers.are_running() or "raftlog" not in machines.run("helm", "list", "--short").split():
        return False
    values = machines.run("helm", "get", "values", "raftlog", "--output=json")
    return json.loads(values) == yaml.safe_load(VALUES.read_text())


def create_topic(name: str) -> None:
    raftlog("topics", "create", name, "--partitions", PARTITIONS)


def head_pod() -> Pod:
    (pod,) = pods("ray.io/cluster=raftlog,ray.io/node-type=head")
    return pod


def broker_pods() -> list[Pod]:
    return pods("app=raftlog-broker")


def delete_ray_cluster() -> None:
    kubectl("delete", "raycluster", "raftlog", "--timeout=10m")
    until("the RayCluster's pods have ended", lambda: not pods(RAY_PODS))


def pods_that_say(text: str) -> set[str]:
    """Return the brokers' pods whose events have a failed readiness probe with this text in its output."""
    failures = get("events", "--field-selector=reason=Unhealthy")
    saying = {event["involvedObject"]["name"] for event in failures if text in event["message"]}
    return saying & {pod.name for pod in broker_pods()}


def brokers() -> list[dict]:
    """Return the brokers that ``raftlog status`` shows."""
    return json.loads(raftlog("status", "--json"))["cluster"]["brokers"]


def cluster_id() -> str:
    return json.loads(raftlog("status", "--json"))["cluster"]["cluster_id"]


def why_not_healthy(count: int = 3) -> str:
    """Return what is wrong, or an empty string if the cluster is healthy, with a broker in each pod."""
    if waiting := [pod.name for pod in pods(RAY_PODS) if not pod.is_ready]:
        return f"these pods are not ready: {waiting}"
    if len(names := sorted(pod.name for pod in broker_pods())) != count:
        return f"expected {count} broker pods, found {names}"
    try:
        raftlog("health")
        running = sorted(each["pod"] for each in brokers() if each["state"] == "alive")
    except RigError as error:
        return str(error)
    return "" if running == names else f"the broker pods are {names}, but brokers run in {running}"


def wait_until_healthy(count: int = 3) -> None:
    reasons = [""]

    def is_healthy() -> bool:
        reasons.append(why_not_healthy(count))
        return not reasons[-1]

    try:
        until("the cluster is healthy", is_healthy, every_s=5)
    except AssertionError as error:
        raise AssertionError(f"{error}: {reasons[-1]}") from None


@contextlib.contextmanager
def step(
    description: str,
    *,
    brokers: int = 3,
    has_outage: bool = False,
    moves_replicas: bool = False,
    kinds: Sequence[str] = producers.KINDS,
) -> Iterator[None]:
    """Check that the cluster becomes healthy after the block, and has every acknowledged record once.

    Args:
        description: What the block does, for the test's output.
        brokers: The number of brokers afterwards.
        has_outage: Whether the manual allows writes to fail during this step.
        moves_replicas: Whether replicas may be copied. Otherwise, all must stay on their volumes.
        kinds: The producers that must be able to write. The records of the others are checked too.
    """
    print(f"\n{time.strftime('%X')} {description}", flush=True)
    began, replicas = time.time(), volumes.replicas()
    yield
    wait_until_healthy(brokers)
    producers.wait_for_progress(kinds)
    acknowledged = producers.check_records()
    replaced = replicas - volumes.replicas()
    assert moves_replicas or not replaced, f"replicas were moved or copied: {replaced}"
    print(f"    {time.time() - began:.0f} s; all {acknowledged} acknowledged records are in the log once")
    for kind in kinds:
        outcomes = producers.outcomes(kind, since=began)
        failed = [each for each in outcomes if each.error]
        slowest = max(each.seconds for each in outcomes if not each.error)
        print(
            f"    {kind}: {len(failed)} writes failed, and the slowest other took {slowest:.1f} s", flush=True
        )
        assert has_outage or not failed, f"{len(failed)} {kind} writes failed, beginning with {failed[0]}"


def run_job(manifest: str) -> str:
    """Apply a RayJob, wait until it has succeeded, and return its output."""
    name = yaml.safe_load(manifest)["metadata"]["name"]
    kubectl("apply", "-f", "-", input=manifest)
    until(
        f"the RayJob {name} ends",
        lambda: job_status(name).get("jobDeploymentStatus") in ("Complete", "Failed"),
    )
    output = kubectl("logs", f"job/{name}")
    assert job_status(name).get("jobStatus") == "SUCCEEDED", f"{job_status(name)}\n{output}"
    kubectl("delete", "rayjob", name)
    return output


def submit_job(name: str) -> None:
    """Start a RayJob that runs the program ``programs/NAME.py``."""
    source = (Path(__file__).parent / "programs" / f"{name}.py").read_text()
    path = f"/tmp/{name}.py"
    on_head("tee", path, input=source)
    spec = {
        "clusterSelector": {"ray.io/cluster": "raftlog"},
        "entrypoint": f"python {path}",
        "backoffLimit": 0,
    }
    apply({"apiVersion": "ray.io/v1", "kind": "RayJob", "metadata": {"name": name}, "spec": spec})


def job_status(name: str) -> dict:
    return json.loads(kubectl("get", "rayjob", name, "--output=json")).get("status", {})


def remove_everything() -> None:
    """Delete whatever a scenario has left, however broken it is, and return all nodes to service."""
    for node in machines.NODES:
        if not machines.has_power(node):
            machines.set_power(node, is_on=True)
    until("all nodes are ready", lambda: ready_nodes() == set(machines.NODES))
    kubectl("uncordon", *machines.NODES)
    enforce_pod_security("privileged")
    kubectl("delete", "rayjobs,rayclusters,jobs,statefulsets", "--all", "--wait=false")
    # KubeRay's finalizers would wait for a head and a Redis that may never come.
    for name in kubectl("get", "rayjobs,rayclusters", "--output=name").split():
        with contextlib.suppress(RigError):  # The object may have disappeared in the meantime.
            kubectl("patch", name, "--type=merge", '--patch={"metadata": {"finalizers": null}}')

    def have_pods_ended() -> bool:
        kubectl("delete", "jobs,pods", "--all", "--grace-period=1", "--wait=false")
        return not get("pods") and not get("rayclusters")

    until("all pods have ended", have_pods_ended)
    kinds = "services,secrets,configmaps,pvc,pdb,roles,rolebindings"
    kubectl("delete", kinds, "--field-selector=metadata.name!=kubernetes,metadata.name!=kube-root-ca.crt")
    kubectl("delete", "serviceaccounts", "--field-selector=metadata.name!=default")
    until("all volumes are released", lambda: all(each["status"]["phase"] != "Bound" for each in get("pv")))
    provide_volumes()


def save_diagnostics(folder: Path) -> str:
    """Save the objects, the events and the logs of all pods in a folder, and return the list of pods."""
    folder.mkdir(parents=True, exist_ok=True)
    commands = {
        "objects": ["get", "rayclusters,rayjobs,jobs,pods,pvc,pdb,nodes", "--output=yaml"],
        "events": ["events"],
    }
    for pod in pods(""):
        commands[pod.name] = ["logs", pod.name, "--all-containers", "--timestamps"]
        if pod.group:
            tail = "tail -n 300 /tmp/ray/session_latest/logs/{gcs_server.*,raylet.*,worker-*}; true"
            commands[f"{pod.name}-ray"] = ["exec", pod.name, "--", "bash", "-c", tail]
    for name, command in commands.items():
        try:
            output = kubectl("--request-timeout=20s", *command, errors="replace")
        except RigError as error:
            output = str(error)
        (folder / f"{name}.log").write_text(output)
    return kubectl("get", "pods", "--output=wide")
