"""Installs release 1.1 from its own manifest, with the commands in that manifest's comments."""

from __future__ import annotations

import re
import secrets

from tests.kubernetes import installation, producers
from tests.kubernetes.installation import RAY_PODS, raftlog
from tests.kubernetes.programs.client import TOPIC
from tests.kubernetes.rig import images
from tests.kubernetes.rig.kubectl import kubectl, pods
from tests.kubernetes.rig.machines import until

_MANIFEST = "deploy/kuberay/raycluster.yaml"
_START = ("start", "--data-dir", "/data/raftlog", "--replace-after", "10m")


def install() -> None:
    """Install the earlier release, open its Kafka port, and start the producers."""
    manifest = images.read_earlier_release(_MANIFEST)[_MANIFEST].decode()
    # Lower the manifest's CPU and memory requests, which are too large for the test nodes.
    manifest = re.sub(r"requests: \{ cpu: .*\}", "requests: { cpu: 100m, memory: 256Mi }", manifest)
    kubectl(
        "create", "secret", "generic", "raftlog-redis", f"--from-literal=password={secrets.token_hex(16)}"
    )
    kubectl("apply", "-f", "-", input=manifest)
    until("the head and three workers are ready", lambda: sum(pod.is_ready for pod in pods(RAY_PODS)) == 4)

    password = secrets.token_hex(16)
    raftlog(*_START)
    raftlog("users", "add", producers.USER, input=password)
    raftlog("security", "--login", "required", "--yes")
    raftlog("shutdown")
    raftlog(*_START, "--kafka-port", "9092", "--kafka-host", "0.0.0.0")
    installation.create_topic(TOPIC)
    # This release has no Service for native clients. The chart will add it.
    producers.start(password, [*(broker["address"] for broker in installation.brokers()), "raftlog:9090"])
