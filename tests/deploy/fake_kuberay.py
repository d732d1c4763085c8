"""A model of Kubernetes, KubeRay, Helm and raftlog, against which the chart's setup Job runs in virtual time.

As in KubeRay 1.7, a changed template or a removed group leaves existing pods alone.
"""

import itertools
import sys

import yaml

from tools.make_kuberay import CHART

sys.path.insert(0, str(CHART / "setup"))
import apis
import on_head
import reconcile

sys.path.pop(0)

STATE = "configmaps/raftlog-state"
RUNNING_AGE, READY_AGE, IN_SYNC_AGE = 2, 4, 7
"""Pod ages in ticks. A pod becomes ready before its broker is in sync, as happens with a stale probe."""


class Interrupted(Exception):
    """The Job's pod was killed."""


def release(**changes):
    config = {"kafka_port": 9092} if changes.pop("kafka", True) else {}
    options = yaml.safe_dump({"config": config | changes.pop("config", {})})
    defaults = {"brokers": 3, "ray_version": "2.61.0", "fault_tolerance": "redis", "may_create": True}
    return reconcile.Release(
        **defaults | changes, name="raftlog", user="admin", generates_password=True, options=options
    )


class World:
    def __init__(self):
        self.objects = {}
        self.cluster = None
        self.pods = {}
        self.running_ray = None
        self.has_data = False
        self.is_up = False
        self.users, self.is_login_required, self.options = set(), False, None
        self.drained = set()
        self.created = 0
        self.deleted = []
        self.unsafe_deletions = []
        self.calls_left = None
        self._numbers = itertools.count()
        self._ticks = 0

    # -- Helm

    def setup(self, wanted):
        return reconcile.Setup(wanted, self, self)

    def helm(self, wanted, image="one", workers=()):
        """Install or upgrade the release."""
        self.setup(wanted).prepare()
        self.apply_manifest(wanted, image, workers)
        self.setup(wanted).apply()

    def apply_manifest(self, wanted, image="one", workers=()):
        template = {"metadata": {"annotations": {reconcile.REVISION: image} if image else {}}}
        names = [*(f"broker-{number}" for number in range(wanted.brokers)), *workers]
        if self.cluster is None:
            self.cluster = {"metadata": {}, "status": {"observedGeneration": 1}}
            self.running_ray = wanted.ray_version
        self.cluster["spec"] = {
            "rayVersion": wanted.ray_version,
            "headGroupSpec": {"template": template},
            "workerGroupSpecs": [{"groupName": name, "template": template} for name in names],
        }
        if wanted.fault_tolerance != "none":
            self.cluster["spec"]["gcsFaultToleranceOptions"] = {"backend": wanted.fault_tolerance}

    # -- KubeRay, the kubelets and the automatic start

    def tick(self, _seconds=0):
        self._ticks += 1
        assert self._ticks < 2000, "the Job should finish, but is still waiting"
        is_deleting = self.cluster is not None and "deletionTimestamp" in self.cluster["metadata"]
        if is_deleting and not any(pod["group"] == "headgroup" for pod in self.pods.values()):
            self.cluster, self.is_up = None, False
        for name, pod in list(self.pods.items()):
            pod["age"] += pod["revision"] != "unpullable"
            if pod["stops_in"] is not None:
                pod["stops_in"] -= 1
                if not pod["stops_in"]:
                    del self.pods[name]
            elif is_deleting:
                pod["stops_in"] = 1 if pod["group"] == "headgroup" else 5
        if self.cluster is None or is_deleting:
            return
        spec = self.cluster["spec"]
        for group in ({"groupName": "headgroup", **spec["headGroupSpec"]}, *spec["workerGroupSpecs"]):
            if not any(pod["group"] == group["groupName"] for pod in self.pods.values()):
                revision = group["template"]["metadata"]["annotations"].get(reconcile.REVISION)
                pod = {"group": group["groupName"], "revision": revision, "age": 0, "stops_in": None}
                self.pods[f"pod-{next(self._numbers)}"] = pod
        starts_itself = all(pod["revision"] and pod["age"] >= RUNNING_AGE for pod in self.pods.values())
        if self.has_data and not self.is_up and starts_itself:
            self.is_up = True
            self._use(self.objects[STATE]["data"]["options.yaml"])

    def wait(self):
        for _ in range(2 * IN_SYNC_AGE):
            self.tick()

    def revisions(self):
        return {pod["group"]: pod["revision"] for pod in self.pods.values()}

    def _use(self, options):
        self.options = options
        assert self.is_login_required or "kafka_port" not in options, "the Kafka port needs a login"

    def _unsettled(self):
        """Return the groups of the head and the brokers that have no pod in sync."""
        names = ["headgroup", *(each["groupName"] for each in self.cluster["spec"]["workerGroupSpecs"])]
        settled = [
            pod["group"] for pod in self.pods.values() if pod["age"] >= IN_SYNC_AGE and not pod["stops_in"]
        ]
        return {name for name in names if name.startswith(("head", "broker"))} - set(settled)

    def _describe(self, name, pod):
        is_ready = pod["age"] >= READY_AGE and (
            self.is_up or pod["group"] == "headgroup" or not pod["revision"]
        )
        metadata = {"name": name, "uid": name, "labels": {"ray.io/group": pod["group"]}}
        if pod["revision"]:
            metadata["annotations"] = {reconcile.REVISION: pod["revision"]}
        if pod["stops_in"]:
            metadata["deletionTimestamp"] = "now"
        state = {"running" if pod["age"] >= RUNNING_AGE else "waiting": {}}
        status = {
            "containerStatuses": [{"name": "ray", "state": state}],
            "conditions": [{"type": "Ready", "status": str(bool(is_ready))}],
        }
        return {"metadata": metadata, "spec": {"containers": [{"name": "ray"}]}, "status": status}

    # -- Kubernetes' API

    def _count_call(self):
        if self.calls_left is not None:
            self.calls_left -= 1
            if self.calls_left < 0:
                self.calls_left = None
                raise Interrupted

    def call(self, method, path, body=None):
        self._count_call()
        match method, path.split("?")[0].split("/"):
            case "GET", ["pods"]:
                return {"items": [self._describe(*each) for each in self.pods.items()]}
            case "DELETE", ["pods", name]:
                self._delete(self.pods[name])
            case "GET", ["rayclusters", _]:
                return self.cluster
            case "DELETE", ["rayclusters", _]:
                if self.cluster:
                    self.cluster["metadata"]["deletionTimestamp"] = "now"
            case "PATCH", ["rayclusters", _, *status]:
                part = "status" if status else "metadata"
                self.cluster[part] |= body[part]
            case "POST", [kind]:
                if self.objects.setdefault(f"{kind}/{body['metadata']['name']}", body) is not body:
                    raise apis.Rejected(409, "already exists")
            case "PATCH", _:
                self.objects[path]["data"] |= body["data"]
                assert (
                    self.is_login_required or "kafka_port" not in self.objects[path]["data"]["options.yaml"]
                )
            case _:
                return self.objects[path]
        return None

    def _delete(self, pod):
        if pod["stops_in"]:
            return
        group = pod["group"]
        kept = ["headgroup", *(each["groupName"] for each in self.cluster["spec"]["workerGroupSpecs"])]
        is_needed = self._unsettled() - {group} if group in kept else group not in self.drained
        if is_needed and self.is_up and pod["age"] >= READY_AGE and group.startswith(("head", "broker")):
            self.unsafe_deletions.append(group)
        pod["stops_in"] = 2
        self.deleted.append(group)

    # -- Ray's head

    def ray_version(self):
        return self.running_ray

    def run(self, step, **arguments):
        self._count_call()
        assert callable(getattr(on_head, step))
        if self.cluster is None or "deletionTimestamp" in self.cluster["metadata"]:
            raise apis.Unavailable("no head")
        if step == "find_brokers":
            return 0 if self.is_up else on_head.EXIT_NO_BROKERS
        if step == "command" and "--create" in arguments["arguments"] and not self.has_data:
            self.created, self.has_data, self.is_up = self.created + 1, True, True
            self._use(arguments["options"])
        if step in ("running", "settle", "healthy"):
            self.wait()
        if step == "secure":
            self.users.add(arguments["user"])
            self.is_login_required |= arguments["require_login"]
        elif step == "drain":
            self.drained |= set(arguments["groups"])
        elif step == "undrain":
            self.drained -= set(arguments["groups"])
        elif step == "command" and "restart" in arguments["arguments"]:
            if "bad_setting" in arguments["options"]:
                return 1
            self._use(arguments["options"])
        return 0 if self.is_up else 1
