"""Tests how the options file combines with arguments and environment variables."""

import pytest

from raftlog.api.lifecycle import checked_options
from raftlog.client.cluster.options_file import configured_data_dir
from raftlog.client.cluster.start_options import StartOptions
from raftlog.errors import ConfigError

TEXT = """
data_dir: data
replace_after: 10m
kafka_port: 9092
archive: s3://bucket/folder
label_selector: {role: broker}
config:
  num.partitions: 6
  kafka_host: 0.0.0.0
"""


@pytest.fixture
def path(tmp_path, monkeypatch):
    for variable in ("RAFTLOG_DATA_DIR", "RAFTLOG_ARCHIVE"):
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("RAFTLOG_OPTIONS", str(tmp_path / "raftlog.yaml"))
    (tmp_path / "raftlog.yaml").write_text(TEXT)
    return tmp_path / "raftlog.yaml"


def test_a_start_without_arguments_takes_everything_from_the_file(path):
    options = checked_options(StartOptions())
    assert (options.replace_after, options.label_selector) == (600, {"role": "broker"})
    assert options.data_dir == configured_data_dir() == str(path.parent / "data")
    assert options.config == {
        "kafka_port": 9092,
        "archive": "s3://bucket/folder",
        "num_partitions": 6,
        "kafka_host": "0.0.0.0",
    }


def test_arguments_override_the_file_however_a_setting_is_spelled(path):
    given = StartOptions(config={"num_partitions": 2, "kafka.port": 1}, explicit=frozenset({"replace_after"}))
    options = checked_options(given)
    assert options.replace_after == 30
    assert (options.config["num_partitions"], options.config["kafka_port"], options.kafka_port) == (
        2,
        1,
        None,
    )


def test_environment_variables_override_the_file(path, monkeypatch):
    monkeypatch.setenv("RAFTLOG_DATA_DIR", "/elsewhere")
    monkeypatch.setenv("RAFTLOG_ARCHIVE", "s3://other")
    options = checked_options(StartOptions())
    assert (options.data_dir, options.config.get("archive")) == (None, None)
    assert configured_data_dir() == "/elsewhere"


def test_another_cluster_never_gets_the_files_directory_and_ports(path):
    for options in (StartOptions(name="other"), StartOptions(ephemeral=True)):
        assert checked_options(options) == options
    assert configured_data_dir("other") is None
    with pytest.raises(ConfigError, match="describes cluster 'default', not 'other'"):
        checked_options(StartOptions(name="other", options_file=path))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_a_windows_editor_is_read(path, encoding):
    path.write_text(TEXT, encoding=encoding, newline="\r\n")
    assert checked_options(StartOptions()).replace_after == 600


def test_an_empty_file_changes_nothing(path):
    path.write_text("# nothing yet\n")
    assert checked_options(StartOptions()) == StartOptions(config={}, options_file=path)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kafka_host: 0.0.0.0", "unknown field `kafka_host`.*belong under config"),
        ("take_over: true", "unknown field `take_over`"),
        ("brokers: three", "Expected `int"),
        ("replace_after: soon", "not a valid duration"),
        ("config: {no_such_setting: 1}", "no_such_setting"),
        ("label_selector: {a: !spot}", "not valid YAML"),
        ("a: [", "not valid YAML"),
        pytest.param("#" * (2 << 20), "larger than 1 MiB", id="too large"),
    ],
)
def test_a_mistake_in_the_file_is_reported(path, text, message):
    path.write_text(text)
    with pytest.raises(ConfigError, match=message):
        checked_options(StartOptions())


def test_a_missing_file_is_an_error(path):
    path.unlink()
    with pytest.raises(ConfigError, match="cannot read the options file"):
        checked_options(StartOptions())


@pytest.mark.parametrize("other", [{"new": True}, {"take_over": True}, {"cut": 1}, {"move_archive": "none"}])
def test_recover_only_rejects_options_that_would_bootstrap_or_restore(other):
    with pytest.raises(ConfigError, match="recover_only cannot be combined"):
        checked_options(StartOptions(recover_only=True, **other))
