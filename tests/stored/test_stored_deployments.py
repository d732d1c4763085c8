"""The current code runs the deployments of every level on a real Ray."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stored.features import deployments
from tests.stored.on_ray import ray_in_working_directory
from tests.stored.stored_kit import levels_with, open_cluster_on_ray, unpacked

# Ignore Ray's warnings about its own unclosed files and deprecations.
pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("level", [level for level in levels_with("ray") if level >= deployments.LEVEL])
def test_deployments_continue_with_their_stored_code(level: int, tmp_path: Path) -> None:
    # Ray's processes have the real time. Nothing that this test reads can expire.
    with (
        unpacked(level, "ray", tmp_path, sets_clock=False) as manifest,
        ray_in_working_directory(dashboard=True),
        open_cluster_on_ray() as log,
    ):
        deployments.check(log, manifest)
