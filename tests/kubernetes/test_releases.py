"""Tests how the chart's values are applied and undone on a real Kubernetes, while two producers write.

Each ``step`` has the same checks as in test_scenarios.py. The scenarios share one installation.
"""

from __future__ import annotations

import copy

import pytest

from tests.kubernetes import hardened, installation
from tests.kubernetes.installation import RAY_PODS, broker_pods, brokers, head_pod, helm, raftlog, step
from tests.kubernetes.rig import images
from tests.kubernetes.rig.cache import RigError
from tests.kubernetes.rig.kubectl import get, kubectl, pods, uids
from tests.kubernetes.rig.machines import until

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3600)]


@pytest.fixture
def installed_hardened(running_rig):
    if not hardened.is_installed():
        installation.remove_everything()
        hardened.prepare_namespace()
        helm("install", **hardened.VALUES)
        hardened.start_producers()


def test_restricted_namespace_and_a_corrected_installation(nothing_installed):
    hardened.prepare_namespace()
    with pytest.raises(RigError, match="violates PodSecurity"):
        kubectl("run", "unrestricted", f"--image={images.CURRENT}", "--dry-run=server")
    too_large = {"resources": {"requests": {"cpu": 1000}, "limits": {"cpu": 1000}}}
    helm("install", "--wait=hookOnly", **hardened.VALUES, brokers=too_large)
    until("the brokers' pods are pending", lambda: len(broker_pods()) == 3)
    with step("helm upgrade corrects pods that fit no node, and TLS becomes required"):
        helm("upgrade", **hardened.VALUES)
        hardened.start_producers()


def test_rejected_values_delete_no_pod(installed_hardened):
    before = uids(pods(RAY_PODS))
    with step("helm upgrade fails without the archive, and with pods that the namespace forbids"):
        with pytest.raises(RigError):
            helm("upgrade")
        assert "archive.url is empty" in installation.setup_log()
        with pytest.raises(RigError):
            helm(
                "upgrade", **hardened.VALUES, brokers={"securityContext": {"allowPrivilegeEscalation": True}}
            )
        assert 'violates PodSecurity "restricted' in installation.setup_log()
        helm("upgrade", **hardened.VALUES)
    assert uids(pods(RAY_PODS)) == before


def test_tls_with_an_own_certificate_and_helm_rollback(installed_hardened):
    with step("helm upgrade gives the brokers a certificate"):
        helm("upgrade", **hardened.WITH_CERTIFICATE)
    assert all(each["certificate_expires_ms"] for each in brokers())
    with step("helm rollback removes the certificate and its mount"):
        installation.roll_back()
    assert not any(each["certificate_expires_ms"] for each in brokers())


def test_missing_certificate_and_helm_rollback(installed_hardened):
    before = uids(pods(RAY_PODS))
    with step("helm upgrade fails at the first broker that lacks its certificate, and is rolled back"):
        with pytest.raises(RigError):
            helm("upgrade", **hardened.VALUES, options=hardened.WITH_CERTIFICATE["options"])
        assert "tls.key cannot be used" in installation.setup_log()
        installation.roll_back()
    assert len(before - uids(pods(RAY_PODS))) == 1


def is_ready_because_of_the_shutdown():
    probe = ("raftlog", "health", "--ready", "--allow-shutdown")
    try:
        return "was shut down on purpose" in kubectl("exec", broker_pods()[0].name, "--", *probe)
    except RigError as error:
        # The probe fails until the new head's metadata actor has started and read the brokers' disks.
        print(error)
        return False


def test_drain_after_a_shutdown(installed_hardened):
    with step("raftlog shutdown, and kubectl drain of a broker's node and the head's", has_outage=True):
        raftlog("shutdown", "--force")
        for find_pod in (lambda: broker_pods()[0], head_pod):
            node = find_pod().node
            kubectl("drain", node, f"--pod-selector={RAY_PODS}", "--delete-emptydir-data", "--timeout=10m")
            kubectl("uncordon", node)
            until("all pods are ready", lambda: sum(pod.is_ready for pod in pods(RAY_PODS)) == 4)
        # A new pod is ready for some minutes in any case, so check the reason too.
        until("a broker's pod is ready because of the shutdown", is_ready_because_of_the_shutdown)
        raftlog("start", "--recover-only")


def test_empty_volume_arrives_first_and_values_change_without_hooks(installed_hardened):
    values, before = hardened.VALUES | {"brokers": {"count": 4}}, installation.cluster_id()
    objects = installation.render(**values)
    early = copy.deepcopy(
        [each for each in objects if each["kind"] in ("PersistentVolumeClaim", "RayCluster")]
    )
    del early[-1]["spec"]["workerGroupSpecs"][:3]
    with step(
        "a program calls start() on the only, empty volume", brokers=4, has_outage=True, moves_replicas=True
    ):
        installation.delete_ray_cluster()
        installation.sync(early)
        until("the new pod has joined Ray, and the automatic start waits", is_waiting_for_data)
        with pytest.raises(RigError, match="DataNotFound"):
            installation.on_head("python", "-c", "import raftlog; raftlog.start()")
        installation.sync(objects)
    assert installation.cluster_id() == before

    with step("objects that are applied without hooks close the Kafka port", brokers=4, kinds=["native"]):
        installation.sync(installation.render(**values, kafka={"enabled": False}))
    assert [each["kafka"] for each in brokers()] == [""] * 4
    assert len(get("jobs", "--selector=raftlog/phase=apply")) == 1


def is_waiting_for_data() -> bool:
    return bool(installation.pods_that_say("no node of the Ray cluster has the data"))
