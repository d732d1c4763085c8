"""What the chart's values ask for, and the checks that need nothing but the new image."""

from __future__ import annotations

import importlib.metadata
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from apis import Failed


@dataclass(frozen=True)
class Release:
    """The contents of the Job's ConfigMap."""

    name: str
    digest: str
    """A digest of the chart and its values. The RayCluster has it as an annotation once it is up to date."""
    brokers: int
    ray_version: str
    head_state: str
    """Where the head keeps Ray's state: "redis", "none", or "rocksdb" with the volume's size and class."""
    major_version: int
    """The major version of the raftlog that the chart runs."""
    upgrade_to: int
    """The major version to which the user allows an existing cluster to be upgraded, or 0."""
    may_create: bool
    user: str
    generates_password: bool
    worker_groups: dict[str, list[Any]]
    """The pod revision, minReplicas and maxReplicas of each worker group, including the brokers' groups."""
    options: str
    cluster_spec: dict[str, Any] | None = None
    """The new spec of the RayCluster. Only the hooks get it, because they run before it is applied."""

    @classmethod
    def read(cls, folder: Path) -> Release:
        """Return the release that the files in this folder describe."""
        settings = yaml.safe_load((folder / "release.yaml").read_text())
        return cls(**settings, options=(folder / "options.yaml").read_text())


def option(options: str, name: str) -> Any:
    """Return ``kafka_port`` or ``archive`` from an options file, which can have them in two places."""
    parsed = yaml.safe_load(options)
    return parsed.get(name, (parsed.get("config") or {}).get(name))


def check_image(ray_version: str, major_version: int, options_file: Path) -> None:
    """Raise Failed unless this image has the right Ray and raftlog, and that accepts the options."""
    if (found := importlib.metadata.version("ray")) != ray_version:
        raise Failed(f"the image has Ray {found}, but rayVersion is {ray_version}")
    if not (found := importlib.metadata.version("raftlog")).startswith(f"{major_version}."):
        raise Failed(
            f"the image has raftlog {found}, but this chart needs {major_version}.x: build the image from "
            "the same release as the chart"
        )

    from raftlog.actors.nodes.node_settings import check_cluster_options
    from raftlog.errors import ConfigError

    try:
        check_cluster_options(options_file)
    except ConfigError as error:
        raise Failed(f"the value `options` or `kafka` is invalid: {error}") from None
