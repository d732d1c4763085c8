"""A model of Kubernetes, KubeRay, Helm and raftlog, against which the chart's setup Job runs in virtual time.

As in KubeRay 1.7, a changed template or a removed group leaves existing pods alone, an invalid spec stops
all reconciling, and the status is written only if more than its generation has changed. Some names of
images make the model fail: "unpullable", "invalid", "forbidden", and "no certificate", in whose pods
no broker starts.
"""

import dataclasses
import functools
import inspect
import itertools
import sys

import yaml

from tools.make_kuberay import CHART

sys.path.insert(0, str(CHART / "setup"))
import apis
import on_head
import ray_cluster
import reconcile

sys.path.pop(0)

STATE = "configmaps/raftlog-state"
RUNNING_AGE, READY_AGE, IN_SYNC_AGE = 2, 4, 7
"""Pod ages in ticks. A pod becomes ready before its broker is in sync, as happens with a stale probe."""
signature = functools.cache(inspect.signature)


class Interrupted(Exception):
    """The Job's pod was killed."""


def release(**changes):
    config = {"kafka_port": 9092} if changes.pop("kafka", True) else {}
    options = yaml.safe_dump({"config": config | changes.pop("config", {})})
    defaults = {"brokers": 3, "ray_version": "2.61.0", "head_state": "redis", "may_create": True}
    defaults |= {"major_version": 2, "upgrade_to": 0}
    defaults |= {"user": "admin", "digest": "first", "cluster_spec": {}, "worker_groups": {}}
    return reconcile.Release(**defaults | changes, name="raftlog", generates_password=True, options=options)


def is_valid(cluster):
    return cluster["spec"].get("headGroupSpec", {}).get("template", {}).get("spec") != {"image": "invalid"}


def patch(cluster, body):
    """Apply a merge patch to a RayCluster. A changed annotation starts one of KubeRay's reconcile passes."""
    metadata, changes = cluster["metadata"], dict(body.get("metadata", {}))
    cluster["status"] |= body.get("status", {})
    if annotations := changes.pop("annotations", None):
        metadata["annotations"] = metadata.get("annotations", {}) | annotations
        if is_valid(cluster) and not cluster["status"].get("maxWorkerReplicas"):
            cluster["status"] = {"maxWorkerReplicas": 3, "observedGeneration": metadata["generation"]}
    metadata |= changes


def lacks_certificate(pod):
    return pod["revision"] == "no certificate" and pod["group"].startswith("broker")


def is_broken(pod):
    return lacks_certificate(pod) or pod.get("has_dead_broker", False)


class World:
    def __init__(self):
        self.objects = {}
        self.cluster = self.trial = None
        self.jobs = {}
        self.rendered_groups = {}
        self.redis_template = self.redis_pod = "one"
        self.archive = None
        self.pods = {}
        self.running_ray = None
        self.has_data = False
        self.data_version = 2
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
        wanted = dataclasses.replace(wanted, worker_groups=self.rendered_groups)
        return reconcile.Setup(wanted, self, self, lambda: None)

    def helm(self, wanted, image="one", workers=()):
        """Install or upgrade the release."""
        self.setup(wanted).prepare()
        self.apply_manifest(wanted, image, workers)
        self.setup(wanted).apply()

    def apply_manifest(self, wanted, image="one", workers=()):
        annotations = {ray_cluster.REVISION: image, ray_cluster.HEAD_STATE: wanted.head_state}
        if wanted.major_version > 1:  # The chart of 1.9 has no such annotation.
            annotations[ray_cluster.MAJOR_VERSION] = str(wanted.major_version)
        template = {"metadata": {"annotations": annotations}, "spec": {"image": image}}
        self.jobs.setdefault(f"raftlog-apply-{wanted.digest}", f"{next(self._numbers):05}")
        names = [*(f"broker-{number}" for number in range(wanted.brokers)), *workers]
        self.rendered_groups = {name: [image, 1, 1] for name in names}
        if self.cluster is None:
            self.cluster = {"metadata": {"generation": 0}, "status": {}}
            self.running_ray = wanted.ray_version
            self.running_python = on_head.python_version()
        self.cluster["metadata"]["generation"] += 1
        self.cluster["metadata"]["annotations"] = {ray_cluster.DIGEST: wanted.digest}
        self.cluster["spec"] = {
            "rayVersion": wanted.ray_version,
            "headGroupSpec": {"template": template},
            "workerGroupSpecs": [
                {"groupName": name, "template": template, "minReplicas": 1, "maxReplicas": 1}
                for name in names
            ],
        }
        if wanted.head_state != "none":
            self.cluster["spec"]["gcsFaultToleranceOptions"] = {"backend": wanted.head_state.split()[0]}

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
        if self.cluster is None or is_deleting or not is_valid(self.cluster):
            return
        spec = self.cluster["spec"]
        for group in ({"groupName": "headgroup", **spec["headGroupSpec"]}, *spec["workerGroupSpecs"]):
            if not any(pod["group"] == group["groupName"] for pod in self.pods.values()):
                annotations = group["template"]["metadata"]["annotations"]
                pod = {"group": group["groupName"], "annotations": annotations, "age": 0, "stops_in": None}
                pod["revision"] = annotations.get(ray_cluster.REVISION)
                self.pods[f"pod-{next(self._numbers)}"] = pod
        starts_itself = all(pod["age"] >= RUNNING_AGE for pod in self.pods.values())
        if self.has_data and not self.is_up and starts_itself and self._pod_versions() == {self.data_version}:
            self.is_up = True
            self._use(self.objects[STATE]["data"]["options.yaml"])

    def wait(self):
        for _ in range(2 * IN_SYNC_AGE):
            self.tick()

    def revisions(self):
        return {pod["group"]: pod["revision"] for pod in self.pods.values()}

    def _pod_versions(self):
        return {int(pod["annotations"].get(ray_cluster.MAJOR_VERSION, 1)) for pod in self.pods.values()}

    def _use(self, options):
        self.options = options
        self.archive = self.archive or reconcile.option(options, "archive")

    def _unsettled(self):
        """Return the groups of the head and the brokers that have no pod in sync."""
        names = ["headgroup", *(each["groupName"] for each in self.cluster["spec"]["workerGroupSpecs"])]
        settled = [
            pod["group"]
            for pod in self.pods.values()
            if pod["age"] >= IN_SYNC_AGE and not (pod["stops_in"] or is_broken(pod))
        ]
        return {name for name in names if name.startswith(("head", "broker"))} - set(settled)

    def _describe(self, name, pod):
        is_ready = (
            pod["age"] >= READY_AGE and not is_broken(pod) and (self.is_up or pod["group"] == "headgroup")
        )
        metadata = {"name": name, "uid": name, "labels": {"ray.io/group": pod["group"]}}
        metadata["annotations"] = pod["annotations"]
        if pod["stops_in"]:
            metadata["deletionTimestamp"] = "now"
        state = {"running" if pod["age"] >= RUNNING_AGE else "waiting": {}}
        status = {
            "podIP": name,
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
        if "redis" in path:
            return self._call_redis(method, path)
        if path.startswith("rayclusters"):
            return self._call_kuberay(method, path, body)
        match method, path.split("?")[0].split("/"):
            case "GET", ["pods"]:
                return {
                    "items": [self._describe(*each) for each in self.pods.items() if "-trial" not in path]
                }
            case "DELETE", ["pods", name]:
                self._delete(self.pods[name])
            case "POST", ["pods"]:
                assert path.endswith("?dryRun=All")
                if body["spec"].get("image") == "forbidden":
                    raise apis.Rejected(403, "violates PodSecurity")
            case "GET", ["jobs"]:
                jobs = [{"name": name, "creationTimestamp": time} for name, time in self.jobs.items()]
                return {"items": [{"metadata": each} for each in jobs]}
            case "DELETE", ["jobs", name]:
                del self.jobs[name]
            case "POST", [kind]:
                if self.objects.setdefault(f"{kind}/{body['metadata']['name']}", body) is not body:
                    raise apis.Rejected(409, "already exists")
            case "PATCH", _:
                self.objects[path]["data"] |= body["data"]
            case _:
                return self.objects[path]
        return None

    def _call_kuberay(self, method, path, body):
        cluster = self.trial if "-trial" in path else self.cluster
        if method == "POST":
            assert body["spec"]["suspend"], "a trial must have no pods"
            self.trial = body | {"metadata": body["metadata"] | {"generation": 1}, "status": {}}
        elif method == "PATCH":
            patch(cluster, body)
        elif method == "DELETE" and cluster is self.trial:
            self.trial = None
        elif method == "DELETE" and cluster:
            cluster["metadata"]["deletionTimestamp"] = "now"
        return cluster

    def _call_redis(self, method, path):
        if method == "DELETE":
            self.redis_pod = self.redis_template
        if path.startswith("pods"):
            return {"metadata": {"labels": {"controller-revision-hash": self.redis_pod}}}
        status = {"updateRevision": self.redis_template, "readyReplicas": int(self.redis_pod != "unpullable")}
        return {"metadata": {"generation": 1}, "status": status | {"observedGeneration": 1}}

    def _delete(self, pod):
        if pod["stops_in"]:
            return
        group = pod["group"]
        kept = ["headgroup", *(each["groupName"] for each in self.cluster["spec"]["workerGroupSpecs"])]
        is_needed = self._unsettled() - {group} if group in kept else group not in self.drained
        is_serving = self.is_up and pod["age"] >= READY_AGE and not is_broken(pod)
        if is_needed and is_serving and group.startswith(("head", "broker")):
            self.unsafe_deletions.append(group)
        pod["stops_in"] = 2
        self.deleted.append(group)

    # -- Ray's head

    def ray_version(self):
        return self.running_ray

    def run(self, step, **arguments):
        self._count_call()
        signature(getattr(on_head, step)).bind(**arguments)
        if self.cluster is None or "deletionTimestamp" in self.cluster["metadata"]:
            raise apis.Unavailable("no head")
        if step == "find_brokers":
            hosts = {
                name for name, pod in self.pods.items() if "broker" in pod["group"] and not is_broken(pod)
            }
            return (
                0
                if self.is_up and hosts - set(arguments.get("except_hosts", ()))
                else on_head.EXIT_NO_BROKERS
            )
        if step == "compare_python":
            return 0 if arguments["wanted"] == self.running_python else on_head.EXIT_OTHER_PYTHON
        if step == "check_starts":
            return int(any(map(lacks_certificate, self.pods.values())))
        if step == "check_values":
            return int(arguments["archive"] != self.archive or arguments["removed_user"] in self.users)
        if step == "command" and "--create" in arguments["arguments"] and not self.has_data:
            self.created, self.has_data, self.is_up = self.created + 1, True, True
            (self.data_version,) = self._pod_versions()
            self._use(arguments["options"])
        if step == "running" and arguments["may_upgrade"]:
            (self.data_version,) = self._pod_versions()
        if step in ("running", "settle", "healthy") or "--create" in arguments.get("arguments", ()):
            self.wait()
        if step == "settle" and any(map(is_broken, self.pods.values())):
            return on_head.EXIT_BROKER_LOST
        if step == "secure":
            is_new = not (self.users or self.is_login_required)
            if arguments["user"] and {"always": True, "if_new": is_new, "never": False}[arguments["add"]]:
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
