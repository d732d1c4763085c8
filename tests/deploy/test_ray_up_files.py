"""Tests that ``ray up`` accepts cluster.yaml and deploy/aws.yaml, and that both keep the brokers' nodes."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from raftlog.client.cluster.options_file import configured_data_dir

ROOT = Path(__file__).parents[2]
PATHS = [ROOT / "cluster.yaml", ROOT / "deploy/aws.yaml"]
KUBERAY = ROOT / "deploy/kuberay"
CHART = ROOT / "deploy/helm/raftlog"

each_file = pytest.mark.parametrize("path", PATHS, ids=lambda path: path.name)


def load(path: Path) -> dict[str, Any]:
    """Load a file as ``ray up`` does."""
    config: dict[str, Any] = yaml.safe_load(path.read_text())
    return config


def schema() -> dict[str, Any]:
    """Return the installed Ray's schema for cluster files, without importing Ray."""
    spec = importlib.util.find_spec("ray")
    assert spec is not None
    assert spec.submodule_search_locations
    text = Path(spec.submodule_search_locations[0], "autoscaler/ray-schema.json").read_text()
    found: dict[str, Any] = json.loads(text)
    return found


@each_file
def test_the_file_is_valid_against_rays_schema(path: Path) -> None:
    config = load(path)
    jsonschema.validate(config, schema())
    with pytest.raises(jsonschema.ValidationError, match="max_worker"):
        jsonschema.validate({**config, "max_worker": 2}, schema())


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")
@each_file
def test_ray_accepts_the_file_after_filling_in_its_defaults(path: Path) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = prepare_config(load(path))
    validate_config(config)
    workers = sum(each.get("min_workers", 0) for each in config["available_node_types"].values())
    assert workers == config["max_workers"] == 2, "the autoscaler must not be able to remove nodes"


@pytest.mark.ray
@pytest.mark.filterwarnings("ignore")
def test_adding_a_machine_needs_only_its_address() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = load(PATHS[0])
    config["provider"]["worker_ips"].append("192.0.2.13")
    config = prepare_config(config)
    validate_config(config)
    (node_type,) = config["available_node_types"].values()
    assert node_type["min_workers"] == config["max_workers"] == 3


@pytest.mark.slow
@each_file
def test_each_upload_gives_a_clean_checkout_and_a_shell_that_finds_ray(path: Path, tmp_path: Path) -> None:
    """The launcher runs every command in a new shell, after ``source ~/.bashrc``."""
    programs, upload = tmp_path / "raftlog-venv/bin", tmp_path / ".raftlog-upload"
    programs.mkdir(parents=True)
    for name in ("ray", "python"):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    (tmp_path / ".bashrc").touch()

    def run(command: str) -> str:
        shell = ["bash", "-c", f"source ~/.bashrc; {command}"]
        return subprocess.check_output(
            shell, env={"HOME": str(tmp_path), "PATH": os.environ["PATH"]}, text=True
        )

    for module in ("old.py", "new.py"):
        shutil.copytree(ROOT / "deploy", upload / "deploy")
        for name in ("pyproject.toml", module):
            (upload / name).touch()
        for command in load(path)["setup_commands"] * 2:  # The second round is that of a worker.
            if "sudo" not in command:
                run(command)
        assert run("ls ~/raftlog-checkout").split() == ["deploy", module, "pyproject.toml"]
    assert run("command -v ray") == f"{programs}/ray\n"
    assert run("echo $PATH").count("raftlog-venv") == 1
    assert run("echo $RAY_AUTH_MODE") == "token\n"
    assert yaml.safe_load(run("cat $RAFTLOG_OPTIONS"))["replace_after"] == "10m"


def test_on_aws_the_ssh_key_does_not_depend_on_the_operators_computer() -> None:
    """Ray reuses an instance only with the same key, and creates a new key where it finds none."""
    config, text = load(PATHS[1]), PATHS[1].read_text()
    (name,) = {each["node_config"]["KeyName"] for each in config["available_node_types"].values()}
    assert re.search(
        rf"create-key-pair .*--key-name {name} .*\n.*> {config['auth']['ssh_private_key']}", text
    )


def test_on_aws_the_head_may_pass_the_role_of_the_brokers() -> None:
    text = PATHS[1].read_text()
    (role,) = re.findall(r"# IamInstanceProfile: \{ Name: (\S+) \}", text)
    (document,) = re.findall(r"put-role-policy .*--policy-document \\\n *# *'(.*)'", text)
    (statement,) = json.loads(document)["Statement"]
    resource = f"arn:aws:iam::*:role/{role}"
    assert statement == {"Effect": "Allow", "Action": "iam:PassRole", "Resource": resource}


@each_file
def test_all_machines_get_the_extras_of_the_docker_image(path: Path) -> None:
    (extras,) = re.findall(r"ARG EXTRAS=(.+)", (KUBERAY / "Dockerfile").read_text())
    for kind in ("head", "worker"):
        (install,) = [each for each in load(path)[f"{kind}_start_ray_commands"] if "install.sh" in each]
        assert install.endswith(f"~/raftlog-checkout'[{extras}]'")


@pytest.mark.parametrize(("path", "data_dir"), [(PATHS[0], "~/raftlog-data"), (PATHS[1], "/data/raftlog")])
def test_every_command_gets_an_options_file_that_keeps_the_kafka_port_closed(path, data_dir, monkeypatch):
    (name,) = re.findall(r"prepare.sh python3 ~/raftlog-checkout/(\S+)", path.read_text())
    monkeypatch.delenv("RAFTLOG_DATA_DIR", raising=False)
    monkeypatch.setenv("RAFTLOG_OPTIONS", str(ROOT / name))
    assert configured_data_dir() == data_dir
    assert "kafka_port" not in load(ROOT / name)["config"]
    text = (ROOT / name).read_text()
    assert text.index("raftlog users add") < text.index("# kafka_port:")


def test_all_deployment_files_use_the_same_ray_and_raftlog_versions() -> None:
    texts = [path.read_text() for path in (*PATHS, *KUBERAY.iterdir(), CHART / "values.yaml")]
    pattern = r"(?:ray\[default\]==|RAY_VERSION=|rayVersion: \"|ray_version: \")([\d.]+)"
    tested = re.findall(r"(?m)^ray==(\S+)", (ROOT / "constraints.txt").read_text())
    assert {found for text in texts for found in re.findall(pattern, text)} == set(tested)
    version = re.search(r'^version = "(.*)"', (ROOT / "pyproject.toml").read_text(), re.MULTILINE)
    assert version is not None
    assert set().union(*(re.findall(r"\braftlog:(\d[\w.]*\w)", each) for each in texts)) == {version[1]}
    chart = load(CHART / "Chart.yaml")
    # Helm requires a semantic version, which has a hyphen before "dev".
    assert chart["version"].replace("-", ".") == chart["appVersion"] == version[1]


def test_on_aws_broker_instances_and_their_disks_are_never_reclaimed() -> None:
    config = load(PATHS[1])
    assert config["idle_timeout_minutes"] > 24 * 60
    assert config["provider"]["cache_stopped_nodes"]
    for kind in config["available_node_types"].values():
        node = kind["node_config"]
        assert "InstanceMarketOptions" not in node, "brokers must not run on spot instances"
        assert node["ImageId"].startswith("ami-"), "the default image's Python cannot run Ray"
        (data,) = [each for each in node["BlockDeviceMappings"] if each["DeviceName"] != "/dev/sda1"]
        assert data["Ebs"]["DeleteOnTermination"] is False
    assert any("mount /data" in command for command in config["initialization_commands"])


@pytest.mark.quick_cases("cluster.yaml")
@each_file
def test_uncommenting_one_line_enables_the_archive(path: Path, tmp_path: Path) -> None:
    text = re.sub(r"^( *)# (- .*RAFTLOG_ARCHIVE|IamInstanceProfile)", r"\1\2", path.read_text(), flags=re.M)
    config = yaml.safe_load(text)
    jsonschema.validate(config, schema())
    (command,) = [each for each in config["setup_commands"] if "RAFTLOG_ARCHIVE" in each]
    assert command not in load(path)["setup_commands"]
    (tmp_path / "raftlog-checkout").symlink_to(ROOT)
    for each in (command.replace("bucket", "mistyped"), command, command):  # Every `ray up` runs it again.
        subprocess.run(["bash", "-c", each], check=True, env={"HOME": str(tmp_path)})
    lines = re.findall("export (?:RAFTLOG|AWS).*", (tmp_path / "raftlog.env").read_text())
    assert sorted(lines) == ["export AWS_REGION='us-west-2'", "export RAFTLOG_ARCHIVE='s3://bucket/folder'"]
    if path.name == "aws.yaml":
        node = config["available_node_types"]["broker"]["node_config"]
        assert node["IamInstanceProfile"]["Name"] == "ray-autoscaler-v1"
