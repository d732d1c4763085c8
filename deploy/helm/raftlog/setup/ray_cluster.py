"""Reads the RayCluster and its pods, and deletes pods only if KubeRay is going to replace them."""

from __future__ import annotations

import re
import uuid
from dataclasses import dataclass
from typing import Any, Final

from apis import Failed, Kubernetes, Rejected, Unavailable, wait

HEAD_GROUP: Final = "headgroup"
REVISION: Final = "raftlog/revision"
HEAD_STATE: Final = "raftlog/head-state"
MAJOR_VERSION: Final = "raftlog/major-version"
DIGEST: Final = "raftlog/digest"
ACCEPT_TIMEOUT_S: Final = 300.0


@dataclass(frozen=True)
class Pod:
    """A pod of the RayCluster."""

    name: str
    uid: str
    group: str
    revision: str | None
    head_state: str | None
    major_version: int | None
    address: str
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
        annotations = metadata.get("annotations", {})
        return cls(
            name=metadata["name"],
            uid=metadata["uid"],
            group=metadata["labels"]["ray.io/group"],
            revision=annotations.get(REVISION),
            # A pod that is stopping may belong to a RayCluster that has been deleted.
            head_state=None if is_terminating else annotations.get(HEAD_STATE),
            major_version=None if is_terminating else int(annotations.get(MAJOR_VERSION, 1)),
            address=status.get("podIP", ""),
            is_running=any("running" in state for state in states) and not is_terminating,
            is_ready=conditions.get("Ready") == "True" and not is_terminating,
        )


def is_broker_group(group: str) -> bool:
    """Return whether a worker group with this name is one of the chart's groups for a broker."""
    return re.fullmatch(r"broker-\d+", group) is not None


class RayCluster:
    """The RayCluster with this name, which does not have to exist."""

    def __init__(self, kubernetes: Kubernetes, name: str) -> None:
        self._kubernetes, self._name, self._path = kubernetes, name, f"rayclusters/{name}"
        self._digest: str | None = None

    def find(self) -> Any:
        """Return the object, or None if it does not exist."""
        return self._kubernetes.call("GET", self._path)

    def wait_for_digest(self, digest: str) -> None:
        """Wait until the object has the release's values. Helm creates the Job before it applies them."""
        self._digest = digest
        wait(lambda: self._why_not_current(self.find()))

    def get(self) -> Any:
        """Return the object. Raise Unavailable if it is gone, or if a later upgrade has changed it."""
        cluster = self.find()
        if reason := self._why_not_current(cluster):
            raise Unavailable(reason)
        return cluster

    def _why_not_current(self, cluster: dict[str, Any] | None) -> str:
        if cluster is None:
            return "there is no RayCluster"
        if self._digest not in (None, cluster["metadata"].get("annotations", {}).get(DIGEST)):
            return "the RayCluster has other values than this Job"
        return ""

    def templates(self) -> dict[str, Any]:
        """Return each group's pod template, by the group's name."""
        spec = self.get()["spec"]
        workers = {each["groupName"]: each["template"] for each in spec.get("workerGroupSpecs", [])}
        return {HEAD_GROUP: spec["headGroupSpec"]["template"], **workers}

    def check_worker_groups(self, wanted: dict[str, list[Any]]) -> None:
        """Check that the tool that has applied the new digest has also applied the new worker groups."""
        found = {}
        for group in self.get()["spec"].get("workerGroupSpecs", []):
            revision = group["template"].get("metadata", {}).get("annotations", {}).get(REVISION)
            found[group["groupName"]] = [revision, group.get("minReplicas"), group.get("maxReplicas")]
        if names := sorted(name for name in found | wanted if found.get(name) != wanted.get(name)):
            # If Argo CD is to preserve one field of a list in a custom resource, it preserves the whole list.
            raise Failed(
                f"the RayCluster's worker groups {', '.join(names)} differ from the chart's values: change "
                "them only through the values, and with Argo CD, remove the sync option "
                "RespectIgnoreDifferences, which keeps all worker groups as they are"
            )

    def delete(self) -> None:
        """Delete the RayCluster and wait for its pods. KubeRay's finalizer needs Redis until then."""
        self._kubernetes.call("DELETE", self._path)
        wait(lambda: f"KubeRay is deleting the RayCluster {self._name}" if self.find() else "")
        wait(lambda: "; ".join(f"pod {pod.name} is stopping" for pod in self.pods()))

    def let_helm_update(self) -> None:
        """Remove two obstacles to Helm 4's update of the RayCluster."""
        # A server-side apply fails if it changes a field that KubeRay or Ray's autoscaler has written, and
        # does not remove a worker group that has such a field. Release their claims on the fields.
        managers = self.get()["metadata"].get("managedFields", [])
        if appliers := [each for each in managers if each["operation"] == "Apply"]:
            self._kubernetes.call("PATCH", self._path, {"metadata": {"managedFields": appliers}})
        # `--wait` waits for observedGeneration to catch up, if that field exists. KubeRay updates it only
        # together with another part of the status, which a new pod template does not change.
        self._kubernetes.call("PATCH", f"{self._path}/status", {"status": {"observedGeneration": None}})

    # -- whether pods can be replaced ------------------------------------------------------------------------

    def wait_until_accepted(self) -> None:
        """Wait until KubeRay has accepted the spec. If the spec is invalid, KubeRay only records an event."""

        def why_not() -> str:
            cluster = self.get()
            if cluster.get("status", {}).get("observedGeneration") == cluster["metadata"]["generation"]:
                return ""
            # KubeRay writes observedGeneration only if the spec is valid and another part of the status is
            # outdated. Remove such a part, and change an annotation, which starts a reconcile pass.
            self._kubernetes.call("PATCH", f"{self._path}/status", {"status": {"maxWorkerReplicas": None}})
            annotations = {"raftlog/reconcile": uuid.uuid4().hex}
            self._kubernetes.call("PATCH", self._path, {"metadata": {"annotations": annotations}})
            return f"KubeRay has not accepted the RayCluster {self._name} yet"

        if not wait(why_not, ACCEPT_TIMEOUT_S):
            raise Failed(
                f"KubeRay has not accepted the new spec within {ACCEPT_TIMEOUT_S:.0f} s, so the pods stay as "
                f"they are: check that its operator runs, and `kubectl events --for raycluster/{self._name}`"
            )

    def check_successor(self, spec: dict[str, Any]) -> None:
        """Check that KubeRay accepts a future spec, by creating a suspended RayCluster without pods."""
        name, spec = f"{self._name}-trial", spec | {"suspend": True}
        if "redisAddress" in spec.get("gcsFaultToleranceOptions", {}):
            del spec[
                "gcsFaultToleranceOptions"
            ]  # Deleting the trial would need a Redis, which may not exist.
        trial = RayCluster(self._kubernetes, name)
        metadata = {"name": name, "labels": {"raftlog/trial-of": self._name}}
        if found := trial.find():
            if found["metadata"].get("labels", {}).get("raftlog/trial-of") != self._name:
                raise Failed(f"the upgrade needs the name {name} for a moment, but another RayCluster has it")
            trial.delete()  # An interrupted run has left it behind.
        body = {"apiVersion": "ray.io/v1", "kind": "RayCluster", "metadata": metadata, "spec": spec}
        self._kubernetes.call("POST", "rayclusters", body)
        try:
            trial.wait_until_accepted()
        finally:
            trial.delete()

    def check_templates(self) -> None:
        """Check in a dry run that Kubernetes admits each group's pods, which KubeRay does not check."""
        for group, template in self.templates().items():
            metadata = template["metadata"] | {"generateName": f"{self._name}-trial-"}
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}
            try:
                self._kubernetes.call("POST", "pods?dryRun=All", pod)
            except Rejected as error:
                if "exceeded quota" not in str(error):  # The old pod still uses its share of the quota.
                    raise Failed(f"Kubernetes would reject the pods of the group {group}: {error}") from None

    # -- pods ------------------------------------------------------------------------------------------------

    def pods(self) -> list[Pod]:
        """Return the pods of the head and of all workers."""
        selector = f"ray.io/cluster%3D{self._name},ray.io/node-type+in+(head,worker)"
        found = self._kubernetes.call("GET", f"pods?labelSelector={selector}")
        return [Pod.parse(each) for each in found["items"]]

    def outdated(self) -> list[Pod]:
        """Return the pods that differ from their group's template."""
        revisions = {
            name: each["metadata"]["annotations"][REVISION] for name, each in self.templates().items()
        }
        return [pod for pod in self.pods() if pod.revision != revisions.get(pod.group, pod.revision)]

    def why_not(self, groups: list[str], state: str) -> str:
        """Return which of these groups have no pod that is "ready" or "running", or an empty string."""
        have = {pod.group for pod in self.pods() if (pod.is_ready if state == "ready" else pod.is_running)}
        missing = [group for group in groups if group not in have]
        return f"no pod is {state} in {', '.join(missing)}" if missing else ""

    def delete_pods(self, pods: list[Pod]) -> None:
        """Delete these pods, and wait until they are gone."""
        for pod in pods:
            self.wait_until_accepted()
            print(f"deleting pod {pod.name}")
            self._kubernetes.call("DELETE", f"pods/{pod.name}")
        uids = {pod.uid for pod in pods}
        wait(lambda: "; ".join(f"pod {pod.name} is stopping" for pod in self.pods() if pod.uid in uids))
