"""A broker runs with the settings in its node's environment, as it does in a pod of the Helm chart."""

import json
import tempfile

import pytest
from ray_nodes import RayNodes

pytestmark = [pytest.mark.ray, pytest.mark.slow]


def test_other_settings_cause_a_warning_at_the_start_and_an_error_in_a_restart(tmp_path):
    environment = {
        "RAFTLOG_BROKER_CONFIG": '{"num_partitions": 5}',
        "RAFTLOG_DATA_DIR": str(tmp_path / "data"),
    }
    with tempfile.TemporaryDirectory(prefix="r", ignore_cleanup_errors=True) as sessions:
        nodes = RayNodes(tmp_path, sessions, 1, **environment)
        try:
            start = nodes.run("raftlog", "start", "--brokers", "1")
            assert (start.returncode, "overrides num_partitions" in start.stderr) == (0, True), start
            restart = ("restart", "--if-changed", "--config")
            assert "no broker had to restart" in nodes.raftlog(*restart, "num_partitions=5")
            other = nodes.run("raftlog", *restart, "num_partitions=7")
            assert other.returncode, other
            assert "overrides num_partitions" in other.stderr
            (broker,) = json.loads(nodes.raftlog("status", "--json"))["cluster"]["brokers"]
            assert broker["settings"]["num_partitions"] == 5
            nodes.raftlog("shutdown")
            assert "was shut down on purpose" in nodes.raftlog("health", "--ready", "--allow-shutdown")
        finally:
            nodes.kill()
