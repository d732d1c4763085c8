"""The manifests in deploy/kuberay fit together, and have only fields that their resources define.

An unknown field is an error here, because an API server may drop it silently. These tests do not need Helm.

Source: KubeRay, ray-operator/apis/ray/v1/raycluster_types.go and rayjob_types.go; Prometheus Operator,
pkg/apis/monitoring/v1/podmonitor_types.go and prometheusrule_types.go.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Literal

import pytest
import yaml
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from tools import make_kuberay

KUBERAY = Path(__file__).parents[2] / "deploy/kuberay"
REGENERATE = "run python -m tools.make_kuberay"
SECURITY_CONTEXT = {
    "fsGroup": 100,
    "fsGroupChangePolicy": "OnRootMismatch",
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "seccompProfile": {"type": "RuntimeDefault"},
}


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, alias_generator=to_camel)


class Metadata(Strict):
    name: str
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}


class Probe(Strict):
    exec: dict[Literal["command"], list[str]]
    period_seconds: int
    timeout_seconds: int
    failure_threshold: int


class Container(Strict):
    name: str
    image: str
    image_pull_policy: str
    command: list[str]
    args: list[str]
    security_context: dict[Literal["allowPrivilegeEscalation", "capabilities"], Any]
    resources: dict[Literal["requests", "limits"], dict[str, str]]
    env: list[dict[Literal["name", "value"], str]] = []
    env_from: list[dict[Literal["secretRef"], dict[str, str | bool]]] = []
    ports: list[dict[str, str | int]] = []
    volume_mounts: list[dict[str, str | bool]] = []
    readiness_probe: Probe | None = None


class SpreadConstraint(Strict):
    topology_key: str
    max_skew: int
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"]
    label_selector: dict[Literal["matchLabels"], dict[str, str]]


class PodSpec(Strict):
    containers: list[Container]
    security_context: dict[
        Literal["fsGroup", "fsGroupChangePolicy", "runAsNonRoot", "runAsUser", "seccompProfile"], Any
    ]
    affinity: dict[str, Any] = {}
    topology_spread_constraints: list[SpreadConstraint] = []
    volumes: list[dict[str, Any]] = []
    termination_grace_period_seconds: int = 30


class PodTemplate(Strict):
    metadata: dict[Literal["labels", "annotations"], dict[str, str]] = {}
    spec: PodSpec


class HeadGroupSpec(Strict):
    ray_start_params: dict[str, str]
    template: PodTemplate


class WorkerGroupSpec(Strict):
    group_name: str
    replicas: int
    min_replicas: int
    max_replicas: int
    labels: dict[str, str]
    ray_start_params: dict[str, str]
    template: PodTemplate


class FaultTolerance(Strict):
    redis_address: str
    redis_password: dict[Literal["valueFrom"], dict[Literal["secretKeyRef"], dict[str, str]]]


class RayClusterSpec(Strict):
    ray_version: str
    enable_in_tree_autoscaling: bool
    auth_options: dict[Literal["mode"], Literal["token", "disabled"]]
    gcs_fault_tolerance_options: FaultTolerance
    head_group_spec: HeadGroupSpec
    worker_group_specs: list[WorkerGroupSpec]


class RayCluster(Strict):
    api_version: Literal["ray.io/v1"]
    kind: Literal["RayCluster"]
    metadata: Metadata
    spec: RayClusterSpec


class RayJobSpec(Strict):
    cluster_selector: dict[str, str]
    entrypoint: str
    shutdown_after_job_finishes: bool
    backoff_limit: int


class RayJob(Strict):
    api_version: Literal["ray.io/v1"]
    kind: Literal["RayJob"]
    metadata: Metadata
    spec: RayJobSpec


class Endpoint(Strict):
    port: str
    interval: str
    authorization: dict[Literal["credentials"], dict[Literal["name", "key"], str]]


class PodMonitorSpec(Strict):
    selector: dict[Literal["matchLabels"], dict[str, str]]
    pod_metrics_endpoints: list[Endpoint]


class PodMonitor(Strict):
    api_version: Literal["monitoring.coreos.com/v1"]
    kind: Literal["PodMonitor"]
    metadata: Metadata
    spec: PodMonitorSpec


class Rule(Strict):
    alert: str
    expr: str
    pending: str = Field(alias="for")
    labels: dict[str, str]
    annotations: dict[str, str]


class RuleGroup(Strict):
    name: str
    rules: list[Rule]


class PrometheusRule(Strict):
    api_version: Literal["monitoring.coreos.com/v1"]
    kind: Literal["PrometheusRule"]
    metadata: Metadata
    spec: dict[Literal["groups"], list[RuleGroup]]


def documents() -> list[dict[str, Any]]:
    return list(
        yaml.load_all(
            (KUBERAY / "raycluster.yaml").read_text(), getattr(yaml, "CSafeLoader", yaml.SafeLoader)
        )
    )


def of_kind(kind: str) -> list[dict[str, Any]]:
    return [each for each in documents() if each["kind"] == kind]


def ray_cluster() -> RayCluster:
    (found,) = of_kind("RayCluster")
    return RayCluster.model_validate(found)


def test_each_broker_has_its_own_volume_claim() -> None:
    groups = ray_cluster().spec.worker_group_specs
    assert len(groups) == 3
    assert len({group.group_name for group in groups}) == len(groups)
    used = []
    for group in groups:
        assert (group.replicas, group.min_replicas, group.max_replicas) == (1, 1, 1), (
            "two pods would share a claim"
        )
        spec = group.template.spec
        (volume,) = [each for each in spec.volumes if "persistentVolumeClaim" in each]
        used.append(volume["persistentVolumeClaim"]["claimName"])
        (container,) = spec.containers
        assert {"name": volume["name"], "mountPath": "/data"} in container.volume_mounts
        assert spec.security_context == SECURITY_CONTEXT
        (rule,) = spec.affinity["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert rule["labelSelector"]["matchLabels"].items() <= group.template.metadata["labels"].items()
    assert sorted(used) == sorted(each["metadata"]["name"] for each in of_kind("PersistentVolumeClaim"))
    assert len(set(used)) == len(used)


def test_the_head_holds_no_data_and_its_state_outlives_it() -> None:
    spec = ray_cluster().spec
    assert spec.head_group_spec.ray_start_params["num-cpus"] == "0"
    assert not spec.enable_in_tree_autoscaling
    host, port = spec.gcs_fault_tolerance_options.redis_address.split(":")
    (service,) = (each for each in of_kind("Service") if each["metadata"]["name"] == host)
    assert service["spec"]["ports"][0]["port"] == int(port)
    (redis,) = of_kind("StatefulSet")
    assert service["spec"]["selector"] == redis["spec"]["template"]["metadata"]["labels"]
    (container,) = redis["spec"]["template"]["spec"]["containers"]
    secret = spec.gcs_fault_tolerance_options.redis_password["valueFrom"]["secretKeyRef"]
    assert container["env"][0]["valueFrom"]["secretKeyRef"] == secret
    assert "--appendonly" in container["args"]


def test_brokers_wait_days_for_a_lost_head() -> None:
    for group in ray_cluster().spec.worker_group_specs:
        (container,) = group.template.spec.containers
        environment = {each["name"]: each["value"] for each in container.env}
        assert int(environment["RAY_gcs_rpc_server_reconnect_timeout_s"]) >= 3 * 24 * 3600


def test_every_pod_has_enough_grace_time_for_rays_drain() -> None:
    """Ray drains a node for 30 seconds after SIGTERM, and needs more time to stop its processes."""
    spec = ray_cluster().spec
    for group in (spec.head_group_spec, *spec.worker_group_specs):
        assert group.template.spec.termination_grace_period_seconds >= 60
        (container,) = group.template.spec.containers
        assert "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S" not in [each["name"] for each in container.env]


def test_brokers_are_spread_over_zones() -> None:
    for group in ray_cluster().spec.worker_group_specs:
        (constraint,) = group.template.spec.topology_spread_constraints
        assert constraint.topology_key == "topology.kubernetes.io/zone"
        assert constraint.label_selector["matchLabels"] == group.template.metadata["labels"]


def test_no_claim_is_deleted_with_the_release():
    for claim in of_kind("PersistentVolumeClaim"):
        assert claim["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"


def test_the_manifest_holds_no_secret_and_no_state_that_applying_it_again_would_reset():
    assert not of_kind("Secret")
    (files,), (job,) = of_kind("ConfigMap"), of_kind("Job")
    assert files["metadata"]["name"] == job["metadata"]["name"]


def test_only_the_head_starts_raftlog_and_never_creates_a_cluster():
    spec = ray_cluster().spec
    (script,) = spec.head_group_spec.template.spec.containers[0].args
    commands = re.sub(r"(?s)'END_OF_PROGRAM'.*END_OF_PROGRAM", "", script)  # without watch_redis.py
    assert re.findall(r"raftlog [^;]*", commands) == ["raftlog autostart"]
    for group in spec.worker_group_specs:
        assert "raftlog" not in group.template.spec.containers[0].args[0]


def test_the_options_select_the_brokers_pods_and_their_volumes():
    options = yaml.safe_load(of_kind("ConfigMap")[0]["data"]["options.yaml"])
    assert options["data_dir"].startswith("/data/")
    assert "kafka_port" not in options["config"]
    for group in ray_cluster().spec.worker_group_specs:
        assert group.labels == options["label_selector"]


def test_all_pods_have_the_image_with_raftlog() -> None:
    spec = ray_cluster().spec
    templates = [spec.head_group_spec.template, *(group.template for group in spec.worker_group_specs)]
    (image,) = {container.image for template in templates for container in template.spec.containers}
    dockerfile = (KUBERAY / "Dockerfile").read_text()
    assert f"-t {image} " in dockerfile
    assert "ARG EXTRAS=data,kafka,archive,deployments\n" in dockerfile
    base = "ARG BASE_IMAGE=rayproject/ray:${RAY_VERSION}-py314\nFROM ${BASE_IMAGE}\n"
    assert f"ARG RAY_VERSION={spec.ray_version}\n{base}" in dockerfile


def test_a_secret_gives_all_pods_access_to_the_archive() -> None:
    spec = ray_cluster().spec
    templates = [spec.head_group_spec.template, *(group.template for group in spec.worker_group_specs)]
    for container in [container for template in templates for container in template.spec.containers]:
        assert container.env_from == [{"secretRef": {"name": "raftlog-archive", "optional": True}}]


def test_the_disruption_budget_allows_one_eviction_among_the_head_and_the_brokers():
    """According to Kubernetes' documentation, ``minAvailable`` must be an integer for pods that no Deployment
    owns.
    """
    (budget,) = of_kind("PodDisruptionBudget")
    groups = ray_cluster().spec.worker_group_specs
    (expression,) = budget["spec"]["selector"]["matchExpressions"]
    assert expression["values"] == ["headgroup", *(group.group_name for group in groups)]
    assert budget["spec"]["minAvailable"] == len(expression["values"]) - 1
    for group in groups:
        probe = group.template.spec.containers[0].readiness_probe
        assert probe.exec["command"] == ["raftlog", "health", "--ready", "--allow-shutdown"]
        assert probe.failure_threshold > 1, "one slow check would block evictions"
        assert probe.period_seconds * probe.failure_threshold <= 30


@pytest.mark.parametrize(("name", "port"), [("raftlog", 9090), ("raftlog-kafka", 9092)])
def test_clients_find_the_brokers(name, port):
    (service,) = (each for each in of_kind("Service") if each["metadata"]["name"] == name)
    assert [each["port"] for each in service["spec"]["ports"]] == [port]
    for group in ray_cluster().spec.worker_group_specs:
        assert service["spec"]["selector"] == group.template.metadata["labels"]


def test_the_build_context_has_exactly_the_files_that_the_image_needs():
    root = KUBERAY.parents[1]
    copies = [line for line in (KUBERAY / "Dockerfile").read_text().splitlines() if line.startswith("COPY")]
    sources = {word for line in copies for word in line.split()[1:-1] if not word.startswith("--")}
    assert all((root / source).exists() for source in sources)
    assert set(re.findall(r"(?m)^!(.*)", (root / ".dockerignore").read_text())) == sources


def test_the_ray_job_uses_the_existing_cluster_and_leaves_it_running() -> None:
    job = RayJob.model_validate(yaml.safe_load((KUBERAY / "rayjob.yaml").read_text()))
    assert job.spec.cluster_selector == {"ray.io/cluster": ray_cluster().metadata.name}
    assert not job.spec.shutdown_after_job_finishes
    assert job.spec.backoff_limit == 0, "KubeRay rejects retries together with a clusterSelector"


def test_an_unknown_field_is_refused() -> None:
    (found,) = of_kind("RayCluster")
    found["spec"]["workerGroupSpecs"][0]["replica"] = 1
    with pytest.raises(ValidationError, match="replica"):
        RayCluster.model_validate(found)


def test_the_alerts_are_up_to_date():
    assert (KUBERAY / "monitoring.yaml").read_text() == make_kuberay.monitoring(), REGENERATE


@pytest.mark.quick_cases("raycluster-rocksdb.yaml")
@pytest.mark.parametrize("name", make_kuberay.MANIFESTS)
def test_a_manifest_is_up_to_date(name):
    text = (KUBERAY / name).read_text()
    assert make_kuberay.chart_digest() in text, REGENERATE
    if make_kuberay.find_helm():
        assert text == make_kuberay.MANIFESTS[name](), REGENERATE


def test_prometheus_scrapes_all_pods_with_rays_token_and_has_all_alerts() -> None:
    monitor, rules = yaml.safe_load_all((KUBERAY / "monitoring.yaml").read_text())
    spec, name = PodMonitor.model_validate(monitor).spec, ray_cluster().metadata.name
    assert spec.selector["matchLabels"] == {"ray.io/cluster": name}
    (endpoint,) = spec.pod_metrics_endpoints
    assert endpoint.authorization["credentials"] == {"name": name, "key": "auth_token"}
    PrometheusRule.model_validate(rules)
    assert rules["spec"] == yaml.safe_load((KUBERAY.parent / "grafana/alerts.yaml").read_text())


def test_without_redis_only_the_storage_of_the_head_differs():
    cluster, *others = yaml.safe_load_all((KUBERAY / "raycluster-rocksdb.yaml").read_text())
    assert "raftlog-redis" not in [each["metadata"]["name"] for each in others]
    assert cluster["spec"]["gcsFaultToleranceOptions"] == {"backend": "rocksdb", "storage": {"size": "8Gi"}}
    assert cluster["spec"]["headGroupSpec"]["template"]["spec"]["securityContext"] == SECURITY_CONTEXT
    for group in cluster["spec"]["workerGroupSpecs"]:
        annotations = group["template"]["metadata"]["annotations"]
        assert annotations["raftlog/head-state"] == "rocksdb 8Gi"
        annotations["raftlog/head-state"] = "redis"
    assert cluster["spec"]["workerGroupSpecs"] == documents()[0]["spec"]["workerGroupSpecs"]


def test_the_replacements_in_the_manual_find_their_text_in_the_manifest():
    manual = (KUBERAY.parent / "helm/README.md").read_text()
    manifest = (KUBERAY / "raycluster.yaml").read_text()
    image, consent = sorted(set(re.findall(r"\bs\|([^|]+)\|", manual)))
    assert f"image: {image}\n" in manifest
    assert manifest.count(consent) == 1
