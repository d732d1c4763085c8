"""The chart's setup Job, which does what KubeRay does not: ``python reconcile.py PHASE``.

- ``prepare`` runs before Helm changes any object. It drains the brokers that are going to be removed, and
  deletes the RayCluster if the change needs a new one.
- ``apply`` runs afterwards. It replaces outdated pods one at a time, creates the cluster on the first
  installation, adds the first user, and applies the options.
- ``remove`` runs before Helm uninstalls the release.

Each phase compares what exists with what the release asks for, so it can be interrupted and run again.

The Job creates the Secrets and the ConfigMap RELEASE-state itself. Helm and GitOps tools therefore neither
regenerate nor delete them. The ConfigMap has these keys:

- ``options.yaml`` is the options file of all pods. It gets the Kafka port only after logins are required.
- ``created`` is "true" once a cluster has existed. From then on, the Job never creates one.
- ``draining`` names the worker groups that the Job has begun to drain.
"""

from __future__ import annotations

import importlib.metadata
import re
import secrets
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import yaml
from apis import POLL_S, Head, Kubernetes, Rejected, Unavailable
from on_head import EXIT_NO_BROKERS

HEAD_GROUP: Final = "headgroup"
REVISION: Final = "raftlog/revision"
EXIT_DO_NOT_RETRY: Final = 2
PASSWORD_FILE: Final = "/etc/raftlog/user/password"
"""Where the head's pod mounts the first user's password."""


class Failed(Exception):
    """The phase cannot succeed until somebody changes something."""


@dataclass(frozen=True)
class Release:
    """What the chart's values ask for."""

    name: str
    brokers: int
    ray_version: str
    fault_tolerance: str
    may_create: bool
    user: str
    generates_password: bool
    options: str


@dataclass(frozen=True)
class Pod:
    """A pod of the RayCluster."""

    name: str
    uid: str
    group: str
    revision: str | None
    is_running: bool
    is_ready: bool

    @classmethod
    def parse(cls, pod: dict[str, Any]) -> Pod:
        """Return the summary of a pod object from Kubernetes."""
        metadata, status = pod["metadata"], pod.get("status", {})
        ray = pod["spec"]["containers"][0]["name"]
        states = [each["state"] for each in status.get("containerStatuses", []) if each["name"] == ray]
        conditions = {each["type"]: each["status"] for each in status.get("conditions", [])}
        is_terminating = "deletionTimestamp" in metadata
        return cls(
            name=metadata["name"],
            uid=metadata["uid"],
            group=metadata["labels"]["ray.io/group"],
            revision=metadata.get("annotations", {}).get(REVISION),
            is_running=any("running" in state for state in states) and not is_terminating,
            is_ready=conditions.get("Ready") == "True" and not is_terminating,
        )


def is_broker_group(group: str) -> bool:
    """Return whether a worker group with this name is one of the chart's groups for a broker."""
    return re.fullmatch(r"broker-\d+", group) is not None


def has_kafka_port(options: str) -> bool:
    """Return whether an options file opens the Kafka port, which it can do in two places."""
    parsed = yaml.safe_load(options)
    return any(part.get("kafka_port") is not None for part in (parsed, parsed.get("config") or {}))


def without_kafka_port(options: str) -> str:
    """Return an options file like this one, but with the Kafka port closed."""
    parsed = yaml.safe_load(options)
    for part in (parsed, parsed.get("config") or {}):
        for key in ("kafka_port", "kafka_host", "kafka_advertised"):  # The last two need the first.
            part.pop(key, None)
    return str(yaml.safe_dump(parsed))


def wait(why_not: Callable[[], str]) -> None:
    """Call ``why_not`` until it returns an empty string, and print each new reason that it gives."""
    previous = ""
    while reason := why_not():
        if reason != previous:
            print(f"waiting: {reason}")
        previous = reason
        time.sleep(POLL_S)


class Setup:
    """The three phases, for one release."""

    def __init__(self, release: Release, kubernetes: Kubernetes, head: Head) -> None:
        self._release, self._kubernetes, self._head = release, kubernetes, head
        self._cluster_path = f"rayclusters/{release.name}"
        self._state_path = f"configmaps/{release.name}-state"

    # -- the phases ------------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Do what has to happen before the RayCluster is created or changed."""
        self._create_state()
        if cluster := self._kubernetes.call("GET", self._cluster_path):
            wanted = {f"broker-{number}" for number in range(self._release.brokers)}
            self._drain([each for each in self._revisions() if is_broker_group(each) and each not in wanted])
            if reason := self._why_recreate(cluster):
                print(f"{reason}, so the whole Ray cluster has to restart")
                self.remove()
            elif "deletionTimestamp" in cluster["metadata"]:  # An interrupted run has begun to delete it.
                self.remove()
            else:
                self._let_helm_update()
        self._create_secrets()

    def apply(self) -> None:
        """Bring the pods and raftlog in line with the RayCluster and the options."""
        release = self._release
        self._create_state()
        self._create_secrets()
        wait(lambda: "" if self._kubernetes.call("GET", self._cluster_path) else "there is no RayCluster")
        if reason := self._why_recreate(self._kubernetes.call("GET", self._cluster_path)):
            raise Failed(f"{reason}: run `kubectl delete raycluster {release.name}`, and apply again")
        groups = [group for group in self._revisions() if is_broker_group(group)]
        self._replace_head_and_brokers([HEAD_GROUP, *groups])
        wait(lambda: self._why_not([HEAD_GROUP], "ready") or self._why_not(groups, "running"))

        if self._state()["created"] != "true" and release.may_create:
            arguments = ["autostart", "--create", "--nodes", str(len(groups))]
            self._run("command", arguments=arguments, options=without_kafka_port(release.options))
            self._save(created="true")
        self._run("running")
        self._save(created="true")
        self._remove_surplus_pods(groups)

        require_login = has_kafka_port(release.options)
        self._run("secure", user=release.user, password_file=PASSWORD_FILE, require_login=require_login)
        self._run("healthy", groups=groups)
        self._run("command", arguments=["restart", "--if-changed"], options=release.options)
        # Automatic starts get the options only now, when the brokers have accepted them.
        self._save(**{"options.yaml": release.options})

        self._replace_other_workers()
        wait(lambda: self._why_not([HEAD_GROUP, *groups], "ready"))
        print(f"raftlog is running in {len(groups)} broker pods")

    def remove(self) -> None:
        """Delete the RayCluster and wait for its pods. KubeRay's finalizer needs Redis until then."""
        self._kubernetes.call("DELETE", self._cluster_path)
        wait(
            lambda: (
                "KubeRay is deleting the RayCluster"
                if self._kubernetes.call("GET", self._cluster_path)
                else ""
            )
        )
        wait(lambda: "; ".join(f"pod {pod.name} is stopping" for pod in self._pods()))

    # -- Secrets and state -----------------------------------------------------------------------------------

    def _create(self, kind: str, name: str, **fields: Any) -> None:
        """Create an object unless it exists."""
        metadata = {"name": name, "labels": {"raftlog/release": self._release.name}}
        body = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        try:
            self._kubernetes.call("POST", f"{kind.lower()}s", body)
        except Rejected as error:
            if error.status != 409:
                raise
        else:
            print(f"created the {kind} {name}")

    def _create_secrets(self) -> None:
        release = self._release
        # KubeRay takes Ray's token from the Secret with the cluster's name. If KubeRay had to generate that
        # Secret, the token would change with every new RayCluster.
        keys = {release.name: "auth_token"}
        if release.fault_tolerance == "redis":
            keys[f"{release.name}-redis"] = "password"
        if release.user and release.generates_password:
            keys[f"{release.name}-user"] = "password"
        for name, key in keys.items():
            self._create("Secret", name, stringData={key: secrets.token_hex(24)})

    def _create_state(self) -> None:
        # Pods without a revision come from the manifest of raftlog 1.1, so this is not a first installation.
        is_adopted = any(pod.revision is None for pod in self._pods())
        initial = {"options.yaml": without_kafka_port(self._release.options)}
        data = {**initial, "created": "true" if is_adopted else "false", "draining": ""}
        self._create("ConfigMap", f"{self._release.name}-state", data=data)
        if self._state()["created"] != "true":  # The options of a failed first installation may be wrong.
            self._save(**initial)

    def _state(self) -> dict[str, str]:
        return dict(self._kubernetes.call("GET", self._state_path)["data"])

    def _save(self, **data: str) -> None:
        self._kubernetes.call("PATCH", self._state_path, {"data": data})

    # -- the RayCluster --------------------------------------------------------------------------------------

    def _revisions(self) -> dict[str, str | None]:
        """Return the revision of each group's pod template, by the group's name."""
        spec = self._kubernetes.call("GET", self._cluster_path)["spec"]
        groups = {each["groupName"]: each for each in spec.get("workerGroupSpecs", [])}
        return {
            name: group["template"].get("metadata", {}).get("annotations", {}).get(REVISION)
            for name, group in {HEAD_GROUP: spec["headGroupSpec"], **groups}.items()
        }

    def _why_recreate(self, cluster: dict[str, Any]) -> str:
        """Return why pods of this release cannot join the existing Ray cluster, or an empty string."""
        options = cluster["spec"].get("gcsFaultToleranceOptions")
        backend = "none" if options is None else options.get("backend") or "redis"
        if backend != self._release.fault_tolerance:
            return f"the head's fault tolerance changes from {backend} to {self._release.fault_tolerance}"
        # The manifest may have changed since the head started, so the head itself is asked if possible.
        is_head_ready = not self._why_not([HEAD_GROUP], "ready")
        version = self._head.ray_version() if is_head_ready else cluster["spec"].get("rayVersion")
        if version != self._release.ray_version:
            return f"Ray changes from {version} to {self._release.ray_version}"
        return ""

    def _let_helm_update(self) -> None:
        """Remove two obstacles to Helm 4's update of the RayCluster."""
        # A server-side apply fails if it changes a field that KubeRay or Ray's autoscaler has written, and
        # does not remove a worker group that has such a field. Release their claims on the fields.
        managers = self._kubernetes.call("GET", self._cluster_path)["metadata"].get("managedFields", [])
        if appliers := [each for each in managers if each["operation"] == "Apply"]:
            self._kubernetes.call("PATCH", self._cluster_path, {"metadata": {"managedFields": appliers}})
        # `--wait` waits for observedGeneration to catch up, if that field exists. KubeRay updates it only
        # together with another part of the status, which a new pod template does not change.
        self._kubernetes.call(
            "PATCH", f"{self._cluster_path}/status", {"status": {"observedGeneration": None}}
        )

    # -- pods ------------------------------------------------------------------------------------------------

    def _pods(self) -> list[Pod]:
        selector = f"ray.io/cluster%3D{self._release.name},ray.io/node-type+in+(head,worker)"
        return [
            Pod.parse(each)
            for each in self._kubernetes.call("GET", f"pods?labelSelector={selector}")["items"]
        ]

    def _outdated(self) -> list[Pod]:
        revisions = self._revisions()
        return [
            pod for pod in self._pods() if pod.group in revisions and pod.revision != revisions[pod.group]
        ]

    def _why_not(self, groups: list[str], state: str) -> str:
        """Return which of these groups have no pod that is "ready" or "running", or an empty string."""
        have = {pod.group for pod in self._pods() if (pod.is_ready if state == "ready" else pod.is_running)}
        missing = [group for group in groups if group not in have]
        return f"no pod is {state} in {', '.join(missing)}" if missing else ""

    def _delete(self, pods: list[Pod]) -> None:
        """Delete these pods, and wait until they are gone."""
        for pod in pods:
            print(f"deleting pod {pod.name}")
            self._kubernetes.call("DELETE", f"pods/{pod.name}")
        uids = {pod.uid for pod in pods}
        wait(lambda: "; ".join(f"pod {pod.name} is stopping" for pod in self._pods() if pod.uid in uids))

    def _replace_head_and_brokers(self, groups: list[str]) -> None:
        """Replace the outdated pods of these groups, never stopping one while another is missing."""
        while outdated := [pod for pod in self._outdated() if pod.group in groups]:
            # A pod that is not ready comes first, because it may need the change to become ready. The head
            # comes next, because an old metadata actor cannot start a broker of a new release.
            pod = min(outdated, key=lambda pod: (pod.is_running, pod.is_ready, groups.index(pod.group)))
            if not pod.is_running or (pod.group == HEAD_GROUP and not pod.is_ready):
                self._delete([pod])  # This pod serves nobody.
                continue
            wait(partial(self._why_not, [HEAD_GROUP], "ready"))
            if self._head.run("find_brokers") == EXIT_NO_BROKERS:
                print("no broker is running, so all outdated pods can be replaced at once")
                self._delete(outdated)
                continue
            wait(partial(self._why_not, [group for group in groups if group != pod.group], "ready"))
            # Readiness is up to several probes out of date, so the brokers are asked as well. The exception
            # is a pod that is still the only one not to be ready, because its broker may never catch up.
            if not self._why_not([pod.group], "ready"):
                self._run("settle")
            self._delete([pod])

    def _replace_other_workers(self) -> None:
        """Delete the outdated pods of the user's worker groups, one at a time."""
        for pod in self._outdated():
            if pod.group != HEAD_GROUP and not is_broker_group(pod.group):
                self._delete([pod])

    def _remove_surplus_pods(self, groups: list[str]) -> None:
        """Delete the pods of groups that the RayCluster no longer has. KubeRay would leave them running."""
        if kept := [group for group in self._state()["draining"].split() if group in groups]:
            self._run("undrain", groups=kept)  # The upgrade that began to drain them was abandoned.
        existing = self._revisions()
        surplus = [pod for pod in self._pods() if pod.group not in existing]
        self._drain([pod.group for pod in surplus if is_broker_group(pod.group)])
        self._delete(surplus)
        self._save(draining="")

    # -- raftlog ---------------------------------------------------------------------------------------------

    def _drain(self, groups: list[str]) -> None:
        state = self._state()
        if groups and state["created"] == "true":
            self._save(draining=" ".join(sorted({*state["draining"].split(), *groups})))
            self._run("drain", groups=groups)

    def _run(self, step: str, **arguments: Any) -> None:
        """Run a step of on_head.py, and fail unless it succeeds."""
        name = " ".join(["raftlog", *arguments["arguments"]]) if step == "command" else step
        print(f"on the head: {name}")
        if self._head.run(step, **arguments):
            raise Failed(f"the step `{name}` has failed, for the reason above")


def run(setup: Setup, phase: str) -> None:
    """Run a phase, and start it again whenever a server has been unavailable."""
    while True:
        try:
            {"prepare": setup.prepare, "apply": setup.apply, "remove": setup.remove}[phase]()
        except Unavailable as error:
            print(f"{error}; trying again")
            time.sleep(5 * POLL_S)
        else:
            return


def main(phase: str) -> int:
    """Run a phase for the release that the files beside this program describe, and return the exit code."""
    folder = Path(__file__).parent
    settings = yaml.safe_load((folder / "release.yaml").read_text())
    release = Release(**settings, options=(folder / "options.yaml").read_text())
    try:
        # This Job runs in the new image, so it can check the value before any pod depends on it.
        if phase != "remove" and (found := importlib.metadata.version("ray")) != release.ray_version:
            raise Failed(f"the image has Ray {found}, but rayVersion is {release.ray_version}")
        kubernetes = Kubernetes()
        head = Head(kubernetes, release.name, f"http://{release.name}-head-svc:8265")
        run(Setup(release, kubernetes, head), phase)
    except (Failed, Rejected) as error:
        print(f"error: {error}")
        # Permissions that were granted a moment ago may not be in effect yet, so a rejection is retried.
        return EXIT_DO_NOT_RETRY if isinstance(error, Failed) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
