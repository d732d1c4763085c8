"""Installs the chart of release 1.9, and follows "Upgrade from 1.9" in docs/operate/kubernetes.md.

Each ``step`` has the same checks as in test_scenarios.py.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from tests.kubernetes import installation, pipeline, producers, volumes
from tests.kubernetes.installation import RAY_PODS, helm, step
from tests.kubernetes.programs.client import TOPIC
from tests.kubernetes.rig import images, machines
from tests.kubernetes.rig.cache import ROOT, RigError
from tests.kubernetes.rig.kubectl import pods, uids

pytestmark = [pytest.mark.kubernetes, pytest.mark.timeout(3600)]


@pytest.mark.filterwarnings("ignore:The pyarrow engine:DeprecationWarning")
def test_upgrade_from_the_last_release(nothing_installed, tmp_path):
    values = pipeline.create_shared_folder()
    with step("the last release is installed, and runs a model, a window and a table loader"):
        install_last_release(tmp_path / "last-release", values)
        pipeline.deploy()
        pipeline.send(range(1, 105))
        pipeline.check_results(105)
    cluster_id, old_pods = installation.cluster_id(), uids(pods(RAY_PODS))

    with step("helm upgrade fails without upgradeTo"):
        with pytest.raises(RigError):
            helm("upgrade", **values)
        assert "set the value upgradeTo to 2" in installation.setup_log()
    assert uids(pods(RAY_PODS)) == old_pods

    upgrade, resume = commands_of_the_manual(tmp_path / "clone", values)
    producers.stop()
    replicas = volumes.replicas()
    machines.run("sh", "-c", upgrade)
    assert {pod.image for pod in pods(RAY_PODS)} == {images.CURRENT}
    assert installation.cluster_id() == cluster_id
    assert replicas <= volumes.replicas()

    with step("the cluster is upgraded, and the held deployments are resumed"):
        producers.resume(installation.first_password())
        pipeline.send(range(105, 205))  # The first of these readings belong to the window that was open.
        pipeline.check_state("held")
        assert len(producers.read("scores")) == 105
        machines.run("sh", "-c", resume)
        pipeline.check_results(205)

    new_pods = uids(pods(RAY_PODS))
    with step("the upgrade is repeated"):
        machines.run("sh", "-c", upgrade)
    assert uids(pods(RAY_PODS)) == new_pods
    pipeline.check_state("running")


def install_last_release(folder: Path, values: dict[str, object]) -> None:
    """Install the last release with its own chart, and start producers that use its client."""
    chart = "deploy/helm/raftlog"
    images.write_files(folder, images.read_last_release(chart))
    helm("install", chart=folder / chart, image=images.OF_LAST_RELEASE, **values)
    installation.create_topic(TOPIC)
    producers.start(installation.first_password(), image=images.OF_LAST_RELEASE)


def commands_of_the_manual(folder: Path, values: dict[str, object]) -> list[str]:
    """Return the manual's commands for the upgrade, which run in a new folder with chart and values."""
    folder.mkdir()
    (folder / "deploy").symlink_to(ROOT / "deploy")
    all_values = yaml.safe_load(installation.VALUES.read_text()) | values | {"image": images.CURRENT}
    (folder / "values.yaml").write_text(yaml.safe_dump(all_values))

    manual = (ROOT / "docs/operate/kubernetes.md").read_text()
    block = re.search(r"(?ms)^### Upgrade from 1\.9$.*?^```sh\n(.*?)^```", manual)[1]
    return [f"cd {folder} && {command}" for command in block.splitlines()]
