"""Suggested commands work when copied into a shell, and no output reveals a password."""

import logging
import pickle
import socket
import traceback

import pytest
import typer
from hypothesis import given
from hypothesis import strategies as st

import raftlog
from raftlog.archive.open_bucket import open_bucket
from raftlog.cli.queues import app as queues
from raftlog.client.admin.health.queues import blocked_queues
from raftlog.client.admin.queues import QueueDescription
from raftlog.config import BrokerConfig
from raftlog.errors import RaftlogError
from raftlog.schemas import Registry
from raftlog.schemas.schema_arguments import schema_of
from raftlog.security.settings import SecurityConfig
from raftlog.serve.settings import TaskQueueConfig
from raftlog.util.commands import shell_command
from raftlog.util.names import parse_servers
from raftlog.util.visible import redact_address, redact_error
from tests.client.admin.health_kit import found_by
from tests.telemetry.telemetry_kit import split_by_bash

PASSWORDS = ["se/cret", "12/cret", "se#cret", "se?cret", "se,cret", "se[cret", "s@e/cret", "cret/se"]


@pytest.mark.parametrize(
    ("topic", "group"), [("orders", "ann"), ("--yes", "--cluster"), ("a", "it's $(echo x);\n\x1b\\")]
)
def test_the_advice_for_a_queue_names_this_queue(topic, group) -> None:
    idle = QueueDescription(topic, group, 30, 0, 0, 0, 9e5, {}, 9e5, False, [])
    (problem,) = found_by(blocked_queues, queues=[idle], cluster="payments")
    words = split_by_bash(str(problem).split("`")[1])
    assert words[:3] == ["raftlog", "queues", "delete"]
    given_ = typer.main.get_command(queues).commands["delete"].make_context("delete", words[3:]).params
    assert given_ == {"topic": topic, "group": group, "cluster": "payments", "yes": False}


@pytest.mark.parametrize("keeps", [True, False])
def test_health_mentions_retention_only_if_it_keeps_unfinished_tasks(keeps) -> None:
    (problem,) = found_by(
        blocked_queues,
        queues=[QueueDescription("orders", "ann", 30, 0, 0, 0, 9e5, {}, 9e5, False, [], keeps)],
    )
    assert ("retention does not delete unfinished tasks" in str(problem)) == keeps


@pytest.mark.parametrize("servers", ["127.0.0.1:9", "[::1]:9,[::1]:10"])
def test_advice_names_the_brokers_of_a_cluster_that_was_reached_by_address(servers) -> None:
    (problem,) = found_by(
        blocked_queues,
        queues=[QueueDescription("orders", "ann", 30, 0, 0, 0, 9e5, {}, 9e5, False, [])],
        cluster=servers,
    )
    words = split_by_bash(str(problem).split("`")[1])
    assert words == ["raftlog", "--servers", servers, "queues", "delete", "orders", "--group", "ann"]


def test_command_arguments_are_quoted_for_the_shell() -> None:
    command = shell_command("raftlog x", "=ls", 2, from_=0, by_key=True, cluster="default")
    assert command == "`raftlog x '=ls' 2 --from 0 --by-key`"


@pytest.mark.parametrize(
    ("address", "shown"),
    [
        ("http://a:b@x:1/y, https://z", "http://…@x:1/y, https://z"),
        ("http://a:b,c@x,http://d:e@y", "http://…@x,http://…@y"),
        ("az://box/folder?sig=abc", "az://box/folder?…"),
        ("https://x/keys?token=a@b", "https://…"),
        ("ann:b@x:9092", "…@x:9092"),
        ("file:///shared/a@b", "file:///shared/a@b"),
    ],
)
def test_addresses_are_redacted(address, shown) -> None:
    assert redact_address(address) == shown


@pytest.mark.parser
@given(has_scheme=st.booleans(), around=st.text(":/?#@,%[ a", max_size=8))
def test_no_character_in_a_password_defeats_redaction(has_scheme, around) -> None:
    address = f"{has_scheme * 's3://'}ann:{around[:4]}cret{around[4:]}@host/folder"
    assert "cret" not in redact_address(address)
    assert "cret" not in redact_error(f"cannot open '{address}': no", address)


@pytest.mark.parametrize(
    "call",
    [
        lambda login: schema_of(
            Registry(f"http://{login}@registry.invalid", settings={"max.retries": 0}), "t"
        ),
        lambda login: schema_of(Registry(f"{login}@registry.invalid"), "t"),
        lambda login: schema_of(f"http://{login}@registry.invalid", "t"),
        lambda login: open_bucket(f"s3://{login}@bucket/folder"),
        lambda login: open_bucket(f"{login}@bucket"),
        lambda login: parse_servers(f"{login}@registry.invalid"),
        lambda login: raftlog.config.environment.Environment(cluster=f"kafka://{login}@registry.invalid"),
        lambda login: TaskQueueConfig(login=login),
        lambda login: SecurityConfig(oauth_keys=f"ftp://{login}@login.invalid/keys"),
    ],
)
def test_errors_and_their_causes_have_no_password(call, monkeypatch) -> None:
    def refuse(*place, **_):
        raise ConnectionRefusedError(f"nothing is dialed here, also not {place[:2]}")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    for password in PASSWORDS:
        with pytest.raises(RaftlogError) as raised:
            call(f"ann:{password}")
        assert "cret" not in "".join(traceback.format_exception(raised.value))


def test_no_repr_has_a_password() -> None:
    url = "https://ann:se/cret@host/keys"
    config = TaskQueueConfig(login={"password": "secret"})
    for each in (Registry(url), BrokerConfig(archive=url), SecurityConfig(oauth_keys=url), config):
        assert "cret" not in f"{each!r} {each}"
    assert pickle.loads(pickle.dumps(config)).login == {"password": "secret"}


def test_catalog_errors_have_no_password(caplog) -> None:
    from raftlog.data.tables.attempts import Attempts, GaveUp

    def ask():
        raise OSError(f"503 for url: https://ann:{PASSWORDS[0]}@catalog/v1?key={PASSWORDS[1]}")

    with caplog.at_level(logging.INFO), pytest.raises(GaveUp, match="https://…@catalog/v1") as raised:
        Attempts(iter(range(9)).__next__, lambda _: None).repeat(ask, "load", 3.0, ())
    assert "trying again" in caplog.text
    assert "cret" not in caplog.text + "".join(traceback.format_exception(raised.value))
