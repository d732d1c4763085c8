"""The Secrets and the ConfigMap RELEASE-state.

The Job creates these objects itself, so Helm and GitOps tools neither regenerate nor delete them. The
ConfigMap has the following keys.

- ``options.yaml`` has the options that the cluster last accepted. Automatic starts and commands use it.
- ``created`` is "true" once a cluster has existed. From then on, the Job never creates one.
- ``draining`` names the worker groups that the Job has begun to drain.
- ``users`` is a JSON list of the values that ``user.name`` has had, with the current one last. The Job never
  adds one of these users again.
"""

from __future__ import annotations

import secrets
from typing import Any

from apis import Kubernetes, Rejected
from release import Release


class State:
    """What the chart remembers about a release."""

    def __init__(self, kubernetes: Kubernetes, release: Release) -> None:
        self._kubernetes, self._release = kubernetes, release
        self._path = f"configmaps/{release.name}-state"

    def create(self) -> None:
        """Create the ConfigMap unless it exists."""
        options = {"options.yaml": self._release.options}
        data = {**options, "created": "false", "users": "[]", "draining": ""}
        self._create("ConfigMap", f"{self._release.name}-state", data=data)
        if self.read()["created"] != "true":  # The options of a failed first installation may be wrong.
            self.save(**options, users="[]")

    def read(self) -> dict[str, str]:
        """Return the ConfigMap's data."""
        return dict(self._kubernetes.call("GET", self._path)["data"])

    def save(self, **data: str) -> None:
        """Change these keys of the ConfigMap."""
        self._kubernetes.call("PATCH", self._path, {"data": data})

    def create_secrets(self) -> None:
        """Generate the Secrets that do not exist yet."""
        release = self._release
        # KubeRay takes Ray's token from the Secret with the cluster's name. If KubeRay had to generate that
        # Secret, the token would change with every new RayCluster.
        keys = {release.name: "auth_token"}
        if release.head_state == "redis":
            keys[f"{release.name}-redis"] = "password"
        if release.user and release.generates_password:
            keys[f"{release.name}-user"] = "password"
        for name, key in keys.items():
            self._create("Secret", name, stringData={key: secrets.token_hex(24)})

    def _create(self, kind: str, name: str, **fields: Any) -> None:
        """Create an object unless it exists."""
        metadata = {"name": name, "labels": {"raftlog/release": self._release.name}}
        body = {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        try:
            self._kubernetes.call("POST", f"{kind.lower()}s", body)
        except Rejected as error:
            if error.status != 409:
                raise
        else:
            print(f"created the {kind} {name}")
