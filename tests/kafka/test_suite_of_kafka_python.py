"""kafka-python's own integration tests, from its source archive, against a raftlog cluster."""

import os
import re
import subprocess
import sys
import tarfile
from importlib.metadata import version
from pathlib import Path

import pytest

from raftlog.config import BrokerConfig
from raftlog.testing import LocalCluster

pytestmark = pytest.mark.slow

CLAIMED = "4.2"
"""The Kafka release that the test suite is told it is running against."""
# The source archive lacks this test module. A stub is enough, because the server is already running.
SERVICE = """
class ExternalService:
    def __init__(self, host, port): ...
    def open(self): ...
    def close(self): ...
    def dump_logs(self): ...
class SpawnedService: ...
"""


def unpack(folder: Path) -> Path:
    """Download and unpack the tests of the installed kafka-python release, and return their folder."""
    release = f"kafka-python=={version('kafka-python')}"
    command = ["download", "--quiet", "--no-deps", "--no-binary=:all:", "--dest", folder, release]
    subprocess.run([sys.executable, "-m", "pip", *command], check=True)
    with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
        archive.extractall(folder, filter="data")
    tests = next(path for path in folder.iterdir() if path.is_dir()) / "test"
    (tests / "service.py").write_text(SERVICE)
    (tests / "__init__.py").touch()
    (tests.parent / "servers" / CLAIMED / "kafka-bin").mkdir(parents=True)
    return tests


def test_all_tests_of_supported_features_pass(tmp_path: Path) -> None:
    tests = unpack(tmp_path)
    with LocalCluster(kafka=True, config=BrokerConfig(num_partitions=4)) as cluster:
        cluster.log.alter_security({"super_users": ["User:ANONYMOUS"]})  # One of the tests creates an ACL.
        options = [
            "-q",
            "-rf",
            "-W",
            "ignore",
            "-p",
            "no:cacheprovider",
            "-c",
            os.devnull,
            f"--rootdir={tests.parent}",
        ]
        unfit = [f"--ignore={tests}/integration/test_{each}_integration.py" for each in ("sasl", "ssl")]
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "pytest",
                *options,
                f"--rootdir={tests.parent}",
                *unfit,
                tests / "integration",
            ],
            cwd=tests.parent,
            env={
                **os.environ,
                "PYTHONPATH": str(tests.parent),
                "KAFKA_VERSION": CLAIMED,
                "KAFKA_URI": f"kafka://{cluster.kafka_servers}",
            },
            capture_output=True,
            text=True,
        )
    assert not re.findall(r"^FAILED \S+::(\w+)", done.stdout, re.MULTILINE), done.stdout
    assert int(re.search(r"(\d+) passed", done.stdout)[1]) > 50
