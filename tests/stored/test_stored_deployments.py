"""The current code reads the deployments of every level, and runs them on a real Ray."""

from __future__ import annotations

import asyncio
import io
import json
from pathlib import Path
from zipfile import ZipFile

import pytest

import raftlog
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.deployment.packages import load_package
from raftlog.deployment.store import DeclarationStore
from raftlog.net.network import real_runtime
from tests.stored.features import deployments
from tests.stored.on_ray import ray_in_working_directory
from tests.stored.stored_kit import levels_with, open_cluster, open_cluster_on_ray, unpacked

pytestmark = pytest.mark.parametrize(
    "level", [level for level in levels_with("ray") if level >= deployments.LEVEL]
)


@pytest.mark.slow
def test_the_code_of_every_version_is_readable(level: int, tmp_path: Path) -> None:
    with unpacked(level, "ray", tmp_path), open_cluster() as log:
        assert asyncio.run(stored_versions(log)) == {
            (name, number): (deployments.COMMAND, {"NAME": name}, deployments.PROGRAM.format(version=number))
            for name, numbers in deployments.VERSIONS.items()
            for number in numbers
        }


async def stored_versions(log: raftlog.Log) -> dict[tuple[str, int], object]:
    """Return the command, the variables and the program of each version, as the supervisor reads them."""
    client = ClusterClient(real_runtime(), log.bootstrap, "test", role="controller")
    try:
        declarations = await DeclarationStore(client).read()
    finally:
        await client.close()

    found: dict[tuple[str, int], object] = {}
    async with raftlog.aio.Log(log.bootstrap) as aio_log:
        for name, stored in declarations.items():
            for version in stored.declaration.versions:
                package = await load_package(aio_log, version.package)
                variables = json.loads(package.runtime_env)["env_vars"]
                program = ZipFile(io.BytesIO(package.files)).read("stamp.py").decode()
                found[name, version.number] = (version.program.command, variables, program)
    return found


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")  # Ray warns about its own unclosed files and deprecations.
def test_deployments_continue_with_their_stored_code(level: int, tmp_path: Path) -> None:
    # Ray's processes have the real time. Nothing that this test reads can expire.
    with (
        unpacked(level, "ray", tmp_path, sets_clock=False) as manifest,
        ray_in_working_directory(dashboard=True),
        open_cluster_on_ray() as log,
    ):
        deployments.check(log, manifest)
