"""An installation with an archive and required TLS, in a namespace that enforces the level "restricted"."""

from __future__ import annotations

import json

from tests.kubernetes import installation, producers
from tests.kubernetes.installation import raftlog
from tests.kubernetes.programs.client import TOPIC
from tests.kubernetes.rig import cache, machines
from tests.kubernetes.rig.kubectl import apply, kubectl

VALUES = {
    "archive": {"url": "file:///archive/raftlog"},
    "volumes": [{"name": "archive", "persistentVolumeClaim": {"claimName": "archive"}}],
    "volumeMounts": [{"name": "archive", "mountPath": "/archive"}],
}
WITH_CERTIFICATE = VALUES | {
    "volumes": [*VALUES["volumes"], {"name": "tls", "secret": {"secretName": "raftlog-tls"}}],
    "volumeMounts": [
        *VALUES["volumeMounts"],
        {"name": "tls", "mountPath": "/etc/raftlog/tls", "readOnly": True},
    ],
    "options": {
        "config": {"tls_cert_file": "/etc/raftlog/tls/tls.crt", "tls_key_file": "/etc/raftlog/tls/tls.key"}
    },
}
_CERTIFICATE, _KEY = machines.STATE / "raftlog.crt", machines.STATE / "raftlog.key"


def prepare_namespace() -> None:
    """Create the archive's volume, which all nodes of the rig can mount, and a self-signed certificate."""
    installation.enforce_pod_security("restricted")
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "archive"}, "spec": spec}
    )
    names = ("-subj", "/CN=raftlog", "-addext", "subjectAltName=DNS:raftlog")
    files = ("-keyout", _KEY, "-out", _CERTIFICATE)
    cache.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365", *names, *files)
    kubectl("create", "secret", "tls", "raftlog-tls", "--cert", _CERTIFICATE, "--key", _KEY)


def start_producers() -> None:
    """Require TLS, and start producers that trust both the cluster's authority and the own certificate."""
    installation.create_topic(TOPIC)
    raftlog("security", "--tls", "required")
    installation.enforce_pod_security("privileged")  # The producers mount folders of their node.
    producers.start(installation.first_password(), authorities=raftlog("ca") + _CERTIFICATE.read_text())
    installation.enforce_pod_security("restricted")


def is_installed() -> bool:
    if not producers.are_running() or "raftlog" not in machines.run("helm", "list", "--short").split():
        return False
    values = json.loads(machines.run("helm", "get", "values", "raftlog", "--output=json"))
    return values.items() >= VALUES.items() and not installation.why_not_healthy()
