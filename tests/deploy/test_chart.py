"""The Helm chart turns its values into the right objects, and rejects values that cannot work."""

import functools
import importlib.metadata
import json
import os
import shutil
import signal
import subprocess
import sys

import pytest
import yaml

from raftlog.actors.nodes.node_settings import differing_settings, settings_on_node
from raftlog.api.lifecycle import checked_options
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config.environment import Environment
from tests.deploy.fake_kuberay import ray_cluster, reconcile
from tools.make_kuberay import CHART, DEPLOY, find_helm, render

needs_helm = pytest.mark.skipif(not find_helm(), reason="Helm is not installed")
GPU = {"maxReplicas": 8, "resources": {"limits": {"nvidia.com/gpu": 1}}}


def objects(release="raftlog", **values):
    arguments = [f"--set-json={key}={json.dumps(value)}" for key, value in values.items()]
    return rendered(*arguments, release=release)


@functools.cache
def rendered(*arguments, **options):
    found = yaml.load_all(render(*arguments, **options), getattr(yaml, "CSafeLoader", yaml.SafeLoader))
    return {(each["kind"], each["metadata"]["name"]): each for each in found if each}


def groups(found):
    spec = found["RayCluster", "raftlog"]["spec"]
    return {"headgroup": spec["headGroupSpec"]} | {
        each["groupName"]: each for each in spec["workerGroupSpecs"]
    }


def without_hooks(found):
    return {
        key: each
        for key, each in found.items()
        if "helm.sh/hook" not in each["metadata"].get("annotations", {})
    }


def apply_job(found):
    (name,) = [name for kind, name in without_hooks(found) if kind == "Job"]
    return name


def pod_templates(found):
    others = {name: each["spec"] for (kind, name), each in found.items() if kind in ("Job", "StatefulSet")}
    return {name: each["template"] for name, each in (groups(found) | others).items()}


def revisions(**values):
    found = groups(objects(**values))
    return {
        name: each["template"]["metadata"]["annotations"][ray_cluster.REVISION]
        for name, each in found.items()
    }


@pytest.mark.slow
@needs_helm
def test_the_objects_keep_the_names_by_which_an_upgrade_finds_them():
    assert objects().keys() >= {
        ("RayCluster", "raftlog"),
        *(("PersistentVolumeClaim", f"raftlog-data-{number}") for number in range(3)),
        ("PodDisruptionBudget", "raftlog-brokers"),
        ("Service", "raftlog-kafka"),
        ("Service", "raftlog-redis"),
        ("StatefulSet", "raftlog-redis"),
    }


@pytest.mark.slow
@needs_helm
def test_two_releases_share_no_object_and_no_selector():
    other = objects("events")
    assert not other.keys() & objects().keys()
    assert "raftlog-broker" not in json.dumps([each for key, each in other.items() if key[0] != "ConfigMap"])


@pytest.mark.slow
@needs_helm
def test_the_values_reach_the_options_file_and_the_setup_job():
    found = objects(
        kafka={"enabled": True},
        archive={"url": "s3://bucket/folder"},
        options={"broker_cpus": 1, "config": {"segment_bytes": 1073741824}},
        user={"name": "007", "existingSecret": "mine"},
    )
    data = found["ConfigMap", "raftlog-setup"]["data"]
    release = reconcile.Release(**yaml.safe_load(data["release.yaml"]), options=data["options.yaml"])
    assert (release.user, release.generates_password, release.may_create) == ("007", False, True)
    assert yaml.safe_load(release.options) == {
        "archive": "s3://bucket/folder",
        "broker_cpus": 1,
        "config": {
            "kafka_host": "0.0.0.0",
            "kafka_port": 9092,
            "native_port": 9090,
            "segment_bytes": 1 << 30,
        },
        "data_dir": "/data/raftlog",
        "label_selector": {"raftlog/role": "broker"},
        "replace_after": "10m",
    }
    volumes = {name: json.dumps(each["template"]["spec"]["volumes"]) for name, each in groups(found).items()}
    assert [name for name, text in volumes.items() if '"mine"' in text] == ["headgroup"]


@pytest.mark.slow
@needs_helm
def test_a_brokers_pod_has_the_settings_of_its_revision_and_requires_kafka_logins(tmp_path):
    config = {"tls_cert_file": "/$(HOME)/$$", "tls_key_file": "/key", "internal_segment_bytes": 1 << 30}
    found = objects(kafka={"enabled": True}, archive={"url": "s3://a"}, options={"config": config})
    path = tmp_path / "options.yaml"
    path.write_text(found["ConfigMap", apply_job(found)]["data"]["options.yaml"])
    reconcile.check_image(importlib.metadata.version("ray"), 2, path)
    (container,) = pod_templates(found)["broker-0"]["spec"]["containers"]
    environment = Environment.read(
        {each["name"]: each["value"].replace("$$", "$") for each in container["env"]}
    )
    assert environment.kafka_login == "required"
    settings = settings_on_node({"archive": "s3://a", "num_partitions": 7}, environment)
    assert differing_settings(checked_options(StartOptions(options_file=path)).config, settings) == []


def test_the_job_rejects_an_image_that_does_not_fit_the_values(tmp_path):
    path, ray_version = tmp_path / "options.yaml", importlib.metadata.version("ray")
    path.write_text("config: {num_partitons: 3}")
    with pytest.raises(reconcile.Failed, match="but rayVersion is 1"):
        reconcile.check_image("1", 2, path)
    with pytest.raises(reconcile.Failed, match="num_partitons"):
        reconcile.check_image(ray_version, 2, path)
    with pytest.raises(reconcile.Failed, match="same release as the chart"):
        reconcile.check_image(ray_version, 3, path)


@pytest.mark.quick_cases("values0")
@needs_helm
@pytest.mark.parametrize(
    "values",
    [
        {"kafka": {"enabled": True}},
        {"user": {"name": "ann"}},
        pytest.param({"options": {"replace_after": "1h"}}, marks=pytest.mark.slow),
        pytest.param({"archive": {"url": "s3://a"}}, marks=pytest.mark.slow),
        pytest.param({"createCluster": False}, marks=pytest.mark.slow),
        pytest.param({"setup": {"priorityClassName": "high"}}, marks=pytest.mark.slow),
    ],
)
def test_a_changed_value_starts_a_new_job_without_any_hook(values):
    found = without_hooks(objects(**values))
    digest = found["RayCluster", "raftlog"]["metadata"]["annotations"][ray_cluster.DIGEST]
    assert apply_job(found) == f"raftlog-apply-{digest}" != apply_job(objects())
    job = found["Job", apply_job(found)]["spec"]
    assert "ttlSecondsAfterFinished" not in job
    pod = job["template"]["spec"]
    files = found["ConfigMap", pod["volumes"][0]["configMap"]["name"]]["data"]
    assert yaml.safe_load(files["release.yaml"])["digest"] == digest
    assert all(
        (kind, pod["serviceAccountName"]) in found for kind in ("ServiceAccount", "Role", "RoleBinding")
    )


@pytest.mark.slow
@needs_helm
def test_the_default_pods_meet_the_pod_security_level_restricted():
    found = objects(workerGroups={"gpu": GPU})
    restricted = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    assert found["RayCluster", "raftlog"]["spec"]["autoscalerOptions"]["securityContext"] == restricted
    for pod in (each["spec"] for each in pod_templates(found).values()):
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["runAsUser"] > 0
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert [each["securityContext"] for each in pod["containers"]] == [restricted]
        kinds = {key for volume in pod.get("volumes", ()) for key in volume}
        assert kinds <= {"name", "configMap", "secret", "persistentVolumeClaim"}


@pytest.mark.slow
@needs_helm
def test_the_platforms_values_reach_all_objects_and_a_group_can_override_them():
    own = {"podSecurityContext": {"runAsNonRoot": False, "runAsUser": 0}, "priorityClassName": "low"}
    found = objects(
        commonLabels={"team": 7},
        commonAnnotations={"note": "a: b"},
        podLabels={"cost": 12345678},
        podAnnotations={"mesh": False},
        priorityClassName="high",
        workerGroups={"gpu": GPU | own | {"podLabels": {"cost": None}}},
    )
    for metadata in (each["metadata"] for each in found.values()):
        assert (metadata["labels"]["team"], metadata["annotations"]["note"]) == ("7", "a: b")
    for name, pod in pod_templates(found).items():
        spec, metadata = pod["spec"], pod["metadata"]
        assert metadata["annotations"]["mesh"] == "false"
        actual = (
            metadata["labels"].get("cost"),
            spec["priorityClassName"],
            spec["securityContext"]["runAsNonRoot"],
        )
        assert actual == ((None, "low", False) if name == "gpu" else ("12345678", "high", True))


@pytest.mark.slow
@needs_helm
def test_the_chart_works_as_a_dependency(tmp_path):
    shutil.copytree(CHART, tmp_path / "charts/raftlog")
    dependency = {"name": "raftlog", "version": "*", "condition": "raftlog.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    found = rendered(
        "--set=raftlog.enabled=true,raftlog.fullnameOverride=log,global.a=1", release="shop", chart=tmp_path
    )
    assert "reconcile.py" in found["ConfigMap", apply_job(found)]["data"]
    assert "shop" not in json.dumps(list(found.values())), "the parent's objects may have the release's name"
    assert not rendered("--set=raftlog.enabled=false", chart=tmp_path)


@needs_helm
@pytest.mark.slow
def test_only_changes_of_a_pod_change_its_revision():
    before = revisions()
    unrelated = revisions(brokers={"count": 4}, commonLabels={"a": "b"}, options={"replace_after": "1m"})
    assert unrelated.items() > before.items()

    def changed(**values):
        return [
            name for name, revision in revisions(**values).items() if before.get(name, revision) != revision
        ]

    assert changed(image="raftlog:next") == changed(restartedAt=1) == list(before)
    assert changed(kafka={"enabled": True}) == ["broker-0", "broker-1", "broker-2"]
    assert changed(head={"podAnnotations": {"a": "b"}}) == ["headgroup"]
    assert changed(brokers={"rayStartParams": {"num-cpus": 2}}) == ["broker-0", "broker-1", "broker-2"]
    assert changed(workerGroups={"gpu": GPU}) == ["headgroup"], "only the head's pod should change"


@needs_helm
def test_the_users_groups_scale_and_get_no_brokers():
    found = objects(workerGroups={"gpu": GPU | {"rayStartParams": {"object-store-memory": 10**9}}})
    group = groups(found)["gpu"]
    assert found["RayCluster", "raftlog"]["spec"]["enableInTreeAutoscaling"] is True
    assert (group["minReplicas"], group["maxReplicas"]) == (0, 8)
    assert group["rayStartParams"] == {"object-store-memory": "1000000000"}
    assert "labels" not in group
    assert "replicas" not in group, "this field belongs to the autoscaler"
    assert group["template"]["metadata"]["labels"] != found["Service", "raftlog"]["spec"]["selector"]


@needs_helm
def test_each_hook_has_its_program_and_permissions_before_it_starts():
    hooks = {key: each["metadata"].get("annotations", {}) for key, each in objects().items()}
    hooks = {key: each for key, each in hooks.items() if "helm.sh/hook" in each}
    jobs = [hooks.pop(("Job", f"raftlog-{phase}")) for phase in ("prepare", "remove")]
    assert {kind for kind, _ in hooks} == {"ServiceAccount", "Role", "RoleBinding", "ConfigMap"}
    for job in jobs:
        for needed in hooks.values():
            assert set(job["helm.sh/hook"].split(",")) <= set(needed["helm.sh/hook"].split(","))
            assert int(needed["helm.sh/hook-weight"]) < int(job["helm.sh/hook-weight"])


@pytest.mark.quick_cases("values11-must differ", "values17-KubeRay rejects it", "values18-reserved")
@needs_helm
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"brokers": {"cuont": 4}}, "cuont"),
        ({"brokers": {"count": 0}}, "count"),
        ({"head": {"faultTolerance": True}}, "faultTolerance"),
        ({"options": {"data_dir": "/elsewhere"}}, "options.data_dir cannot be set"),
        ({"options": {"config": {"kafka_port": 9092}}}, "use kafka.enabled"),
        ({"options": {"kafka_port": 9092}}, "use kafka.enabled"),
        ({"workerGroups": {"broker-7": GPU}}, "reserved"),
        ({"workerGroups": {"gpu": GPU | {"labels": {"raftlog/role": "broker"}}}}, "reserved"),
        ({"workerGroups": {"gpu": GPU | {"minReplicas": 9}}}, "greater than maxReplicas"),
        ({"workerGroups": {"gpu_a100": GPU}}, "part of its pods' names"),
        ({"options": {"replace_afer": "1m"}}, 'got "replace_afer"'),
        ({"kafka": {"enabled": True, "port": 9090}}, "must differ"),
        ({"brokers": {"resources": {"requests": {"cpu": 8}}}}, "requests 8 of cpu, but its limit is 4"),
        ({"head": {"resources": {"limits": {"memory": "4G"}}}}, "4Gi of memory, but its limit is 4G"),
        ({"env": [{"name": "REDIS_PASSWORD", "value": "x"}]}, "env cannot contain REDIS_PASSWORD"),
        ({"env": [{"name": "RAFTLOG_KAFKA_LOGIN", "value": "optional"}]}, "always requires logins"),
        ({"workerGroups": {"gpu": GPU | {"labels": {"kind": "a b"}}}}, 'got "kind": "a b"'),
        ({"brokers": {"rayStartParams": {"labels": "a=b"}}}, "KubeRay rejects it"),
        ({"podLabels": {"app": "shop"}}, "reserved"),
        ({"native": {"port": None}}, "port"),
        ({"enabled": False}, "condition: raftlog.enabled"),
    ],
)
def test_wrong_values_are_rejected(values, message):
    with pytest.raises(ValueError, match=message):
        objects(**values)


@pytest.mark.quick_cases("values0")
@needs_helm
@pytest.mark.parametrize(
    "values",
    [
        {"options": None},
        {"options": {"brokers_per_node": 2, "broker_cpus": 1, "broker_memory": "1GiB"}},
        {"brokers": {"resources": {"requests": {"cpu": "4000m", "memory": 8 * 2**30}}}},
        {"brokers": {"resources": {"requests": {"cpu": 8}, "limits": None}}},
        {"brokers": {"resources": {"requests": {"cpu": 8}, "limits": {"cpu": None}}}},
    ],
)
def test_unusual_but_valid_values_are_accepted(values):
    assert ("RayCluster", "raftlog") in objects(**values)


RAY = """
import signal, sys
signal.signal(signal.SIGTERM, lambda *_: (print("drained", flush=True), sys.exit(1)))
print(sys.argv[1], signal.getsignal(signal.SIGINT) is signal.SIG_IGN, flush=True)
sys.exit(int(sys.stdin.readline()))
"""


@pytest.mark.quick_cases("False-3")
@pytest.mark.parametrize(("is_deleted", "exit_code"), [(True, 0), (False, 3)])
def test_a_container_fails_if_ray_crashes_but_not_if_its_pod_is_deleted(tmp_path, is_deleted, exit_code):
    cluster = next(yaml.safe_load_all((DEPLOY / "kuberay/raycluster.yaml").read_text()))
    (container,) = cluster["spec"]["workerGroupSpecs"][0]["template"]["spec"]["containers"]
    (tmp_path / "ray.py").write_text(RAY)
    command = f"{sys.executable} {tmp_path}/ray.py --redis-password=$REDIS_PASSWORD"
    variables = {
        "KUBERAY_GEN_RAY_START_CMD": command,
        "REDIS_PASSWORD": "x",
        "RAY_START_ULIMIT_OPEN_FILES": "99",
    }
    with subprocess.Popen(
        container["command"] + container["args"],
        env=os.environ | variables,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as shell:
        assert shell.stdout.readline() == "--redis-password=x False\n"
        if is_deleted:
            shell.terminate()
            assert shell.stdout.readline() == "drained\n"
        else:
            print(3, file=shell.stdin, flush=True)
        assert shell.wait() == exit_code
