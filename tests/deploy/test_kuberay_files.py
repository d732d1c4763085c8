"""deploy/kuberay is what KubeRay's `ray.io/v1` describes, as far as it is used here. An unknown field is an
error: an API server may drop it in silence.

Source: KubeRay, ray-operator/apis/ray/v1/raycluster_types.go and rayjob_types.go; Prometheus Operator,
pkg/apis/monitoring/v1/podmonitor_types.go and prometheusrule_types.go.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Literal

import pytest
import yaml
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic.alias_generators import to_camel

from tools import make_kuberay

KUBERAY = Path(__file__).parents[2] / "deploy/kuberay"
SECURITY_CONTEXT = {"fsGroup": 100, "fsGroupChangePolicy": "OnRootMismatch"}


class Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, alias_generator=to_camel)


class Metadata(Strict):
    name: str


class Probe(Strict):
    exec: dict[Literal["command"], list[str]]
    period_seconds: int
    timeout_seconds: int
    failure_threshold: int


class Container(Strict):
    name: str
    image: str
    resources: dict[Literal["requests", "limits"], dict[str, str]]
    env: list[dict[Literal["name", "value"], str]] = []
    env_from: list[dict[Literal["secretRef"], dict[str, str | bool]]] = []
    ports: list[dict[str, str | int]] = []
    volume_mounts: list[dict[str, str]] = []
    readiness_probe: Probe | None = None


class SpreadConstraint(Strict):
    topology_key: str
    max_skew: int
    when_unsatisfiable: Literal["DoNotSchedule", "ScheduleAnyway"]
    label_selector: dict[Literal["matchLabels"], dict[str, str]]


class PodSpec(Strict):
    containers: list[Container]
    security_context: dict[Literal["fsGroup", "fsGroupChangePolicy"], int | str] = {}
    affinity: dict[str, Any] = {}
    topology_spread_constraints: list[SpreadConstraint] = []
    volumes: list[dict[str, Any]] = []
    termination_grace_period_seconds: int = 30


class PodTemplate(Strict):
    metadata: dict[Literal["labels"], dict[str, str]] = {}
    spec: PodSpec


class HeadGroupSpec(Strict):
    ray_start_params: dict[str, str]
    template: PodTemplate


class WorkerGroupSpec(Strict):
    group_name: str
    replicas: int
    min_replicas: int
    max_replicas: int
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


class LabelledMetadata(Metadata):
    labels: dict[str, str]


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
    metadata: LabelledMetadata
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
    metadata: LabelledMetadata
    spec: dict[Literal["groups"], list[RuleGroup]]


def documents() -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((KUBERAY / "raycluster.yaml").read_text()))


def of_kind(kind: str) -> list[dict[str, Any]]:
    return [each for each in documents() if each["kind"] == kind]


def ray_cluster() -> RayCluster:
    (found,) = of_kind("RayCluster")
    return RayCluster.model_validate(found)


def test_each_broker_has_a_claim_that_stays_its_own() -> None:
    groups = ray_cluster().spec.worker_group_specs
    assert len(groups) == 3
    assert len({group.group_name for group in groups}) == len(groups)
    used = []
    for group in groups:
        assert (group.replicas, group.min_replicas, group.max_replicas) == (1, 1, 1), (
            "two pods would share a claim"
        )
        spec = group.template.spec
        (volume,) = spec.volumes
        used.append(volume["persistentVolumeClaim"]["claimName"])
        (container,) = spec.containers
        assert container.volume_mounts == [{"name": volume["name"], "mountPath": "/data"}]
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
    assert f"secret generic {secret['name']} " in (KUBERAY / "raycluster.yaml").read_text()
    assert "--appendonly" in container["args"]


def test_brokers_wait_days_for_a_lost_head() -> None:
    for group in ray_cluster().spec.worker_group_specs:
        (container,) = group.template.spec.containers
        environment = {each["name"]: each["value"] for each in container.env}
        assert int(environment["RAY_gcs_rpc_server_reconnect_timeout_s"]) >= 3 * 24 * 3600


def test_every_pod_has_time_for_rays_drain() -> None:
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


def test_the_instructions_delete_things_in_an_order_that_works() -> None:
    text = (KUBERAY / "raycluster.yaml").read_text()
    cluster = text.index(f"kubectl delete raycluster {ray_cluster().metadata.name}\n")
    assert cluster < text.index("kubectl delete --ignore-not-found -f"), "KubeRay's finalizer needs Redis"
    (redis,) = of_kind("StatefulSet")
    (claim,) = redis["spec"]["volumeClaimTemplates"]
    assert f"kubectl delete pvc {claim['metadata']['name']}-{redis['metadata']['name']}-0" in text
    job = (KUBERAY / "rayjob.yaml").read_text()
    assert job.index("kubectl delete") < job.index("kubectl apply"), "an existing RayJob does not run again"


def test_all_pods_have_the_image_with_raftlog() -> None:
    spec = ray_cluster().spec
    templates = [spec.head_group_spec.template, *(group.template for group in spec.worker_group_specs)]
    (image,) = {container.image for template in templates for container in template.spec.containers}
    dockerfile = (KUBERAY / "Dockerfile").read_text()
    assert f"-t {image} " in dockerfile
    assert "pip install --no-cache-dir './raftlog-src[data,kafka,archive]'" in dockerfile
    assert f"FROM rayproject/ray:{spec.ray_version}-py311" in dockerfile


def test_a_secret_gives_all_pods_the_archive() -> None:
    spec = ray_cluster().spec
    templates = [spec.head_group_spec.template, *(group.template for group in spec.worker_group_specs)]
    for container in [container for template in templates for container in template.spec.containers]:
        assert container.env_from == [{"secretRef": {"name": "raftlog-archive", "optional": True}}]
    text = (KUBERAY / "raycluster.yaml").read_text()
    assert "secret generic raftlog-archive --from-literal=RAFTLOG_ARCHIVE=" in text


def test_no_broker_is_evicted_while_another_one_is_missing() -> None:
    """Pods that no Deployment owns need a number in ``minAvailable``, says Kubernetes' documentation."""
    (budget,) = of_kind("PodDisruptionBudget")
    groups = ray_cluster().spec.worker_group_specs
    assert budget["spec"]["minAvailable"] == len(groups) - 1
    for group in groups:
        assert budget["spec"]["selector"]["matchLabels"] == group.template.metadata["labels"]
        (container,) = group.template.spec.containers
        probe = container.readiness_probe
        assert probe is not None
        assert probe.exec["command"] == ["raftlog", "health", "--ready"]
        assert probe.timeout_seconds <= probe.period_seconds


def test_kafka_clients_find_the_brokers() -> None:
    (service,) = (each for each in of_kind("Service") if each["metadata"]["name"] == "raftlog-kafka")
    (port,) = service["spec"]["ports"]
    for group in ray_cluster().spec.worker_group_specs:
        assert service["spec"]["selector"] == group.template.metadata["labels"]
        (container,) = group.template.spec.containers
        assert port["port"] in [each["containerPort"] for each in container.ports]


def test_the_image_is_made_of_files_that_are_there() -> None:
    root = KUBERAY.parents[1]
    for line in (KUBERAY / "Dockerfile").read_text().splitlines():
        if line.startswith("COPY"):
            sources = [word for word in line.split()[1:-1] if not word.startswith("--")]
            assert all((root / source).exists() for source in sources), line


def test_the_job_runs_on_that_cluster_and_leaves_it() -> None:
    job = RayJob.model_validate(yaml.safe_load((KUBERAY / "rayjob.yaml").read_text()))
    assert job.spec.cluster_selector == {"ray.io/cluster": ray_cluster().metadata.name}
    assert not job.spec.shutdown_after_job_finishes
    assert job.spec.backoff_limit == 0, "with another number KubeRay refuses a clusterSelector"


def test_an_unknown_field_is_refused() -> None:
    (found,) = of_kind("RayCluster")
    found["spec"]["workerGroupSpecs"][0]["replica"] = 1
    with pytest.raises(ValidationError, match="replica"):
        RayCluster.model_validate(found)


@pytest.mark.parametrize("name", make_kuberay.FILES)
def test_what_follows_from_other_files_is_up_to_date(name: str) -> None:
    assert (KUBERAY / name).read_text() == make_kuberay.FILES[name](), "python -m tools.make_kuberay"


def test_prometheus_scrapes_all_pods_with_rays_token_and_has_all_alerts() -> None:
    monitor, rules = yaml.safe_load_all((KUBERAY / "monitoring.yaml").read_text())
    spec, name = PodMonitor.model_validate(monitor).spec, ray_cluster().metadata.name
    assert spec.selector["matchLabels"] == {"ray.io/cluster": name}
    (endpoint,) = spec.pod_metrics_endpoints
    assert endpoint.authorization["credentials"] == {"name": name, "key": "auth_token"}
    PrometheusRule.model_validate(rules)
    assert rules["spec"] == yaml.safe_load((KUBERAY.parent / "grafana/alerts.yaml").read_text())


def test_without_redis_only_the_storage_of_the_head_differs() -> None:
    cluster, *others = yaml.safe_load_all((KUBERAY / "raycluster-rocksdb.yaml").read_text())
    usual, *all_others = documents()
    assert others == [each for each in all_others if each["metadata"]["name"] != "raftlog-redis"]
    usual["spec"]["gcsFaultToleranceOptions"] = {"backend": "rocksdb", "storage": {"size": "8Gi"}}
    usual["spec"]["headGroupSpec"]["template"]["spec"]["securityContext"] = SECURITY_CONTEXT
    assert cluster == usual
