"""Tests the chart under a real Argo CD with automated sync, in a namespace that enforces "restricted"."""

from __future__ import annotations

import json
import shutil

import pytest
import yaml

from tests.kubernetes import installation, producers
from tests.kubernetes.installation import RAY_PODS, brokers, step
from tests.kubernetes.programs.client import TOPIC
from tests.kubernetes.rig import argo_cd
from tests.kubernetes.rig.kubectl import apply, get, kubectl, pods, uids
from tests.kubernetes.rig.machines import until

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3600)]
_APPLICATION = ("application", "raftlog", f"--namespace={argo_cd.NAMESPACE}")
_SMALL = {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"cpu": "1", "memory": "4Gi"}}
_POOL = {
    "workerGroups": {"pool": {"minReplicas": 0, "maxReplicas": 2, "resources": _SMALL}},
    "autoscalerOptions": {"resources": _SMALL},
}
_IGNORE_REPLICAS = {
    "group": "ray.io",
    "kind": "RayCluster",
    "jqPathExpressions": [".spec.workerGroupSpecs[].replicas"],
}


@pytest.fixture
def running_argo_cd(nothing_installed):
    with argo_cd.running():
        shutil.copytree(installation.CHART, argo_cd.REPOSITORY / "chart")
        shutil.copy(installation.VALUES, argo_cd.REPOSITORY / "rig.yaml")
        yield


def test_argo_cd_installs_changes_and_removes_a_release(running_argo_cd):
    installation.enforce_pod_security("restricted")
    with step("Argo CD installs the chart"):
        revision = commit(**_POOL)
        apply(application())
        assert outcome(revision) == ("Synced", "Healthy"), installation.setup_log()
        installation.create_topic(TOPIC)
        installation.enforce_pod_security("privileged")  # The producers mount folders of their node.
        producers.start(installation.first_password())
        installation.enforce_pod_security("restricted")

    before = uids(pods(RAY_PODS))
    with step("a commit fails, because the Application makes Argo CD keep the old worker groups"):
        apply(application("RespectIgnoreDifferences=true"))
        assert outcome(commit(**_POOL, brokers={"podLabels": {"team": "data"}}))[1] == "Degraded"
        assert "RespectIgnoreDifferences" in installation.setup_log()
    assert uids(pods(RAY_PODS)) == before

    with step("a commit closes the Kafka port", kinds=["native"]):
        apply(application())
        revision = commit(**_POOL, kafka={"enabled": False})
        assert outcome(revision) == ("Synced", "Healthy"), installation.setup_log()
    assert [each["kafka"] for each in brokers()] == [""] * 3
    assert len(get("jobs", "--selector=raftlog/phase=apply")) == 1

    kubectl("delete", *_APPLICATION, "--timeout=10m")
    assert get("rayclusters") == []
    until("the RayCluster's pods have ended", lambda: not pods(RAY_PODS))
    claims = get("pvc", "--selector=raftlog/release=raftlog")
    assert ["deletionTimestamp" in claim["metadata"] for claim in claims] == [False] * 3


def application(*sync_options: str) -> dict:
    """Return the Application of deploy/helm/README.md, for the rig's repository."""
    metadata = {"name": "raftlog", "namespace": argo_cd.NAMESPACE}
    return {
        "apiVersion": "argoproj.io/v1alpha1",
        "kind": "Application",
        "metadata": metadata | {"finalizers": ["resources-finalizer.argocd.argoproj.io"]},
        "spec": {
            "project": "default",
            "source": {
                "repoURL": argo_cd.REPOSITORY.as_uri(),
                "targetRevision": "main",
                "path": "chart",
                "helm": {"valueFiles": ["../rig.yaml", "../values.yaml"]},
            },
            "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
            "ignoreDifferences": [_IGNORE_REPLICAS] if sync_options else [],
            "syncPolicy": {"automated": {"prune": True, "selfHeal": True}, "syncOptions": sync_options},
        },
    }


def commit(**values: object) -> str:
    (argo_cd.REPOSITORY / "values.yaml").write_text(yaml.safe_dump(values))
    return argo_cd.commit()


def outcome(revision: str) -> tuple[str, str]:
    """Wait until Argo CD has applied a commit and its Job has ended. Return the sync and health status."""

    def has_applied() -> bool:
        return any(each["revision"] == revision for each in status().get("history", []))

    def settled() -> tuple[str, str] | None:
        now = status()
        health = now["health"]["status"]
        return (now["sync"]["status"], health) if health == ("Degraded" if failed else "Healthy") else None

    until("Argo CD applies the commit", has_applied)
    (job,) = get("jobs", "--selector=raftlog/phase=apply")
    failed = not installation.wait_for_job(job["metadata"]["name"])
    return until("Argo CD notices the end of the Job", settled)


def status() -> dict:
    return json.loads(kubectl("get", *_APPLICATION, "--output=json")).get("status", {})
