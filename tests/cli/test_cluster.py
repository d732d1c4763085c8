"""Tests that ``raftlog start`` passes its options on correctly."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from typer.testing import CliRunner

from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config import BrokerConfig
from raftlog.errors import NotRunning


def started_with(*arguments: str) -> dict[str, Any]:
    """Run ``raftlog start`` up to the point where it would start the cluster, and return its options."""
    told: dict[str, Any] = {}

    def start(options: StartOptions) -> Any:
        told.update(msgspec.structs.asdict(options))
        raise NotRunning("not in this test")

    def refuse(*_: Any) -> Any:
        raise AssertionError("not in this test")

    session = Session(connect=refuse, start=start, shutdown=refuse, plan=refuse)
    assert CliRunner().invoke(app, ["start", *arguments], obj=session).exit_code == 1
    return told


def test_variables_in_data_dir_are_left_for_each_node_to_expand(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISK", "/of/the/head")
    assert started_with("--data-dir", "$DISK/raftlog")["data_dir"] == "$DISK/raftlog"
    assert started_with("--data-dir", "/mnt/$DISK")["data_dir"] == "/mnt/$DISK"


def test_relative_and_home_paths_are_resolved_on_the_callers_machine(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/of/the/user")
    assert started_with("--data-dir", "here")["data_dir"] == str(tmp_path / "here")
    assert started_with("--data-dir", "~/data")["data_dir"] == "/of/the/user/data"
    monkeypatch.delenv("RAFTLOG_DATA_DIR", raising=False)
    assert started_with()["data_dir"] is None


def test_replace_after_is_passed_on_and_defaults_to_30_seconds() -> None:
    assert started_with()["replace_after"] == 30.0
    assert started_with("--replace-after", "600")["replace_after"] == 600.0


def test_any_broker_setting_can_be_passed() -> None:
    given = started_with("--config", "num.partitions=6", "--config", "kafka_auto_create=false")["config"]
    config = BrokerConfig.model_validate(given)
    assert (config.num_partitions, config.kafka_auto_create) == (6, False)


def test_kafka_clients_may_connect_if_a_port_is_given() -> None:
    assert started_with()["config"] == {}
    assert started_with("--kafka-port", "0")["config"] == {"kafka_port": 0}
    given = ["--kafka-port", "9092", "--kafka-host", "0.0.0.0", "--kafka-advertised", "k{broker_id}.test"]
    assert started_with(*given)["config"] == {
        "kafka_port": 9092,
        "kafka_host": "0.0.0.0",
        "kafka_advertised": "k{broker_id}.test",
    }
