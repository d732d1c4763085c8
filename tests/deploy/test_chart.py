"""The Helm chart turns its values into the right objects, and rejects values that cannot work."""

import json
import os
import signal
import subprocess
import sys

import pytest
import yaml

from raftlog.client.cluster.start_options import StartOptions
from raftlog.client.connect import checked_options
from raftlog.config import BrokerConfig
from tests.deploy.fake_kuberay import reconcile
from tools.make_kuberay import DEPLOY, find_helm, render

needs_helm = pytest.mark.skipif(not find_helm(), reason="Helm is not installed")
GPU = {"maxReplicas": 8, "resources": {"limits": {"nvidia.com/gpu": 1}}}


def objects(release="raftlog", **values):
    arguments = [f"--set-json={key}={json.dumps(value)}" for key, value in values.items()]
    found = yaml.safe_load_all(render(*arguments, release=release))
    return {(each["kind"], each["metadata"]["name"]): each for each in found if each}


def groups(found):
    spec = found["RayCluster", "raftlog"]["spec"]
    return {"headgroup": spec["headGroupSpec"]} | {
        each["groupName"]: each for each in spec["workerGroupSpecs"]
    }


def revisions(**values):
    found = groups(objects(**values))
    return {
        name: each["template"]["metadata"]["annotations"][reconcile.REVISION] for name, each in found.items()
    }


@needs_helm
def test_the_objects_keep_the_names_that_they_had_in_1_1():
    assert objects().keys() >= {
        ("RayCluster", "raftlog"),
        *(("PersistentVolumeClaim", f"raftlog-data-{number}") for number in range(3)),
        ("PodDisruptionBudget", "raftlog-brokers"),
        ("Service", "raftlog-kafka"),
        ("Service", "raftlog-redis"),
        ("StatefulSet", "raftlog-redis"),
    }


@needs_helm
def test_two_releases_share_no_object_and_no_selector():
    other = objects("events")
    assert not other.keys() & objects().keys()
    assert "raftlog-broker" not in json.dumps([each for key, each in other.items() if key[0] != "ConfigMap"])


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


@needs_helm
def test_raftlog_accepts_the_options_before_and_after_the_kafka_port_opens(tmp_path):
    found = objects(kafka={"enabled": True}, options={"config": {"kafka_advertised": "broker-{broker_id}"}})
    options, path = found["ConfigMap", "raftlog-setup"]["data"]["options.yaml"], tmp_path / "options.yaml"
    for text, port in ((reconcile.without_kafka_port(options), None), (options, 9092)):
        path.write_text(text)
        config = checked_options(StartOptions(options_file=path)).config
        assert BrokerConfig.model_validate(config).kafka_port == port


@needs_helm
def test_only_changes_of_a_pod_change_its_revision():
    before = revisions()
    unrelated = revisions(brokers={"count": 4}, kafka={"enabled": True}, options={"replace_after": "1m"})
    assert unrelated.items() > before.items()

    def changed(**values):
        return [
            name for name, revision in revisions(**values).items() if before.get(name, revision) != revision
        ]

    assert changed(image="raftlog:next") == list(before)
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
    assert group["template"]["metadata"]["labels"] != found["Service", "raftlog"]["spec"]["selector"]


@needs_helm
def test_each_hook_has_its_program_and_permissions_before_it_starts():
    hooks = {key: each["metadata"].get("annotations", {}) for key, each in objects().items()}
    hooks = {key: each for key, each in hooks.items() if "helm.sh/hook" in each}
    jobs = [hooks.pop(("Job", f"raftlog-{phase}")) for phase in ("prepare", "apply", "remove")]
    assert {kind for kind, _ in hooks} == {"ServiceAccount", "Role", "RoleBinding", "ConfigMap"}
    for job in jobs:
        for needed in hooks.values():
            assert set(job["helm.sh/hook"].split(",")) <= set(needed["helm.sh/hook"].split(","))
            assert int(needed["helm.sh/hook-weight"]) < int(job["helm.sh/hook-weight"])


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
    ],
)
def test_wrong_values_are_rejected(values, message):
    with pytest.raises(ValueError, match=message):
        objects(**values)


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
