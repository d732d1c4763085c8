"""Tests that the CLI's error messages suggest shell commands and options rather than Python calls."""

import pickle
import re

import pytest

from raftlog import errors
from raftlog.cli.advice import format_error_for_shell, remember_cluster
from raftlog.config import TopicConfig, kafka_settings
from raftlog.errors import ConfigError, RaftlogError
from raftlog.util.commands import for_cluster, shell_command

PYTHON = re.compile(r"\w\(|=True|=…|\blog\.|consumer\.|txn\.|\w_\w+=|with \w+_\w+")


def every(kind: type[RaftlogError] = RaftlogError) -> set[type[RaftlogError]]:
    found = {each for each in kind.__subclasses__() if each.__module__ == errors.__name__}
    return found.union(*map(every, found)) if found else found


@pytest.mark.parametrize("kind", sorted(every(), key=lambda kind: kind.__name__))
def test_no_error_suggests_python_code(kind: type[RaftlogError]) -> None:
    said = format_error_for_shell(kind("it happened"))
    assert said.startswith("it happened")
    assert not PYTHON.search(said), said


def test_explicit_hint_of_an_error_is_kept() -> None:
    assert format_error_for_shell(errors.UnknownTopic("gone", hint="look there")) == "gone (look there)"


def test_errors_about_kafka_settings_suggest_cli_options() -> None:
    for name in kafka_settings.TOPIC:
        with pytest.raises(ConfigError) as caught:
            TopicConfig.model_validate({name: "1"})
        said = format_error_for_shell(caught.value)
        assert "log." not in said, said
    with pytest.raises(ConfigError) as caught:
        TopicConfig.model_validate({"replication.factor": "1"})
    remember_cluster("default")
    assert "`raftlog topics create` takes --replication-factor" in format_error_for_shell(caught.value)


def test_unexpected_exception_shows_its_class_name() -> None:
    assert format_error_for_shell(ValueError("a\nb")) == "ValueError: a b"


def test_very_long_word_in_an_error_is_formatted_quickly() -> None:
    # A pattern that is retried at every character would hang on this input.
    assert format_error_for_shell(ConfigError(name := "x" * 1_000_000)) == name


@pytest.mark.slow
def test_an_error_suggests_commands_for_the_cluster_of_the_command_line(run) -> None:
    assert "`raftlog topics list --cluster 'a  b'`" in run("topics", "describe", "gone", "-c", "a  b").stderr
    assert "`raftlog topics list`" in run("topics", "describe", "gone").stderr


def test_an_error_suggests_commands_for_the_given_servers(monkeypatch) -> None:
    monkeypatch.setenv("RAFTLOG_SERVERS", "127.0.0.1:9")
    assert "`raftlog --servers 127.0.0.1:9 upgrade`" in format_error_for_shell(errors.NeedsUpgrade("too old"))


def test_rewriting_an_error_for_the_shell_leaves_the_names_in_its_commands_alone() -> None:
    command = shell_command("raftlog groups delete", "a--b_c  d", cluster="c")
    assert format_error_for_shell(ConfigError(f"run {command}")) == f"run {command}"


def test_the_client_names_the_cluster_in_the_advice_of_a_broker(cluster) -> None:
    with pytest.raises(ConfigError, match=f"`raftlog acknowledge --cluster {cluster.log.name}`"):
        cluster.log.acknowledge(["999-1"])


def test_a_default_hint_still_names_the_cluster_after_pickling() -> None:
    error = pickle.loads(pickle.dumps(for_cluster(errors.NeedsUpgrade("too old"), "payments")))
    assert "`raftlog upgrade --cluster payments`" in str(error)
