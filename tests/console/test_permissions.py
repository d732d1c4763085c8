"""Tests a console whose user has limited permissions."""

import json
from collections.abc import Iterator
from urllib.parse import quote

import pytest
from confluent_kafka.admin import AdminClient
from typer.testing import CliRunner
from waiting import PATIENCE_S, until

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.errors import PermissionDenied
from raftlog.net.connection import RpcConnection
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_console_shows_only_what_its_user_may_see() -> None:
    with LocalCluster(users={"ann": "x"}) as cluster:
        log = cluster.log
        for name in ("orders", "salaries"):
            log.create_topic(name)
            log.commit_offsets(f"{name}-readers", {(name, 0): 0})
        log.allow("ann", "read", "topic", "orders")
        log.allow("ann", "read", "group", "orders", prefix=True)
        with (
            raftlog.connect(servers=cluster.servers, user="ann", password="x") as mine,
            raftlog.console(mine) as console,
        ):
            browser = Browser(console)
            until("the console has sampled the groups", lambda: browser.get("groups")["rows"])
            assert [each["name"] for each in browser.get("topics")["rows"]] == ["orders"]
            assert [each["name"] for each in browser.get("groups")["rows"]] == ["orders-readers"]
            assert browser.get("status")["state"] == "well"
            assert browser.ask("/api/topics/salaries")[0] == 403


@pytest.mark.slow
def test_console_changes_only_what_its_user_may_change() -> None:
    with LocalCluster(users={"ann": "x"}) as cluster:
        log = cluster.log
        log.create_topic("orders")
        log.allow("ann", "read", "topic", "orders")
        with (
            raftlog.connect(servers=cluster.servers, user="ann", password="x") as mine,
            raftlog.console(mine, write=True) as console,
        ):
            browser = Browser(console)
            for action, fields in {
                "delete-topic": {"topic": "orders"},
                "send-record": {"topic": "orders", "value": "x"},
            }.items():
                status, answer = browser.do(action, fields, browser.plan(action, **fields)["seal"], "orders")
                assert (status, answer["error"]) == (403, "PermissionDenied"), action
            assert browser.ask("/api/plan/create-topic", "POST", {"topic": "mine"})[0] == 403
            assert log.topics() == ["orders"]
            assert log.describe_topic("orders").partitions[0].records == 0
            assert browser.ask("/api/access/users")[0] == 403
            assert browser.ask("/api/archive")[0] == 403, (
                "the console must not claim that there is no archive"
            )
            log.allow("ann", "describe", "cluster")
            until("the user can see the broker", lambda: browser.get("brokers/0")["free_bytes"])
            assert browser.get("brokers/0")["settings"] is None
            log.allow("ann", "describe-configs", "cluster")
            until("the user can see the broker's settings", lambda: browser.get("brokers/0")["settings"])


HIDDEN_STAGE = "raftlog.stage.review.secret-pay-by-id"


def check_order(record: raftlog.Record) -> bytes:
    if record.value == b"bad":
        raise ValueError("no items")
    return record.value


@pytest.fixture(scope="module")
def chain() -> Iterator[LocalCluster]:
    """Run a chain in which "secret" is in the name of every topic and group that its users may not see."""
    with LocalCluster(users=dict.fromkeys(("ann", "bob", "eve"), "x"), kafka=True) as cluster:
        log = cluster.log
        for name in ("orders", "checked", "secret.pay", "reviewed", "secret-copy", "public-copy"):
            log.create_topic(name)
        with log.producer() as producer:
            producer.send_batch("orders", [b'{"id": 1}', b"bad", b'{"id": 2}'])
            producer.send_batch("secret.pay", [b'{"id": 1}', b"{}", b'{"id": 2}'])
        settings = {"until": "end", "retries": 0}
        log.process("orders", "checked", "check", check_order, dead_letters="secret-dead", **settings).wait()
        sources = [raftlog.regroup("checked", key="id"), raftlog.regroup("secret.pay", key="id")]
        log.process(sources, "reviewed", "review", check_order, **settings).wait()
        log.process("reviewed", "secret-copy", "export", check_order, **settings).wait()
        log.process("orders", "public-copy", "secret-audit", check_order, **settings).wait()
        log.commit_offsets("raftlog.mirror.secret.pay", {("secret.pay", 0): 0})
        for user, operation in (("ann", "read"), ("bob", "describe")):
            for name in ("orders", "checked", "reviewed", "public-copy"):
                log.allow(user, operation, "topic", name)
        for name in ("check", "review", "export"):
            log.allow("ann", "read", "group", name)
        log.allow("bob", "read", "group", "*")
        log.allow("eve", "describe", "group", "*")
        log.allow("eve", "describe", "topic", "*")
        for user in ("bob", "eve"):
            log.deny(user, "all", "group", "secret", prefix=True)
        log.deny("eve", "all", "topic", "secret", prefix=True)
        yield cluster


def connect(cluster: LocalCluster, user: str) -> raftlog.Log:
    return raftlog.connect(servers=cluster.servers, user=user, password="x")


@pytest.mark.slow
@pytest.mark.parametrize("user", ["ann", "bob", "eve"])
def test_nothing_reveals_a_hidden_topic_or_group(chain: LocalCluster, user: str, monkeypatch) -> None:
    received, call = [], RpcConnection.call

    async def recording_call(connection, *arguments, **options):
        response = await call(connection, *arguments, **options)
        if connection._credentials is not None:  # The broker in this process has connections of its own.
            received.append(response[0])
        return response

    def run(*arguments: str) -> str:
        session = Session(lambda _: connect(chain, user), start=None, shutdown=None, plan=None)
        result = CliRunner().invoke(app, list(arguments), obj=session, env={"COLUMNS": "300"})
        assert result.exit_code == 0, result.output
        return result.output

    monkeypatch.setattr(RpcConnection, "call", recording_call)
    with connect(chain, user) as mine, raftlog.console(mine) as console:
        browser = Browser(console)
        until("the console has sampled the groups", lambda: browser.get("groups")["rows"])
        paths = ["status", "overview", "groups", "topics", "queues"]
        paths += [f"group?name={quote(name)}" for name in mine.groups()]
        paths += [f"topics/{name}" for name in mine.topics()]
        pages = {path: browser.get(path) for path in paths}
        printed = [run("topics", "list"), run("groups", "list"), run("groups", "list", "--json")]
        printed += [
            run("groups", "describe", name, *more) for name in mine.groups() for more in ([], ["--json"])
        ]
    login = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256", "sasl.password": "x"}
    with AdminClient({"bootstrap.servers": chain.kafka_servers, "sasl.username": user, **login}) as kafka:
        listed = [each.group_id for each in kafka.list_consumer_groups().result(PATIENCE_S).valid]
        listed += kafka.list_topics(timeout=PATIENCE_S).topics
    for text in (json.dumps(pages), "".join(printed), repr(received), repr(listed)):
        assert "checked-by-id" in text
        assert "secret" not in text

    nodes = {each["stage"]["group"]: each for each in pages["group?name=review"]["flow"]["nodes"]}
    assert list(nodes) == ["check", "export", "raftlog.stage.review.checked-by-id", "review"]
    assert (len(nodes["review"]["reads"]), nodes["export"]["writes"], nodes["check"]["dead"]) == (1, [], {})
    assert pages["group?name=review"]["summary"]["dead"] in (0, None), "only the hidden stage has one"
    # Only ann may read the records that the error could quote. The others get its type, and no frames.
    for text in (json.dumps(pages), "".join(printed), repr(received)):
        assert ("test_permissions.py" in text) <= (user == "ann")
        assert ("no items" in text) == (user == "ann")
    frames = pages["group?name=check"]["processor"]["frames"]
    assert [function for _, _, function in frames] == (["check_order"] if user == "ann" else [])


@pytest.mark.slow
def test_a_hidden_stage_cannot_be_told_from_a_missing_one_until_it_is_allowed(chain: LocalCluster) -> None:
    def check() -> int:
        arguments = ["acls", "check", "ann", "describe", "group", HIDDEN_STAGE]
        session = Session(lambda _: raftlog.Log(chain.bootstrap), start=None, shutdown=None, plan=None)
        return CliRunner().invoke(app, arguments, obj=session).exit_code

    with connect(chain, "ann") as mine:
        for name in (HIDDEN_STAGE, "raftlog.stage.review.missing"):
            with pytest.raises(PermissionDenied):
                mine.describe_group(name)
        for permission in (
            ("describe", "topic", "secret.pay"),
            ("delete", "group", "review"),
            ("describe", "group", HIDDEN_STAGE),
        ):
            assert check() == 1
            before = chain.log.describe_security().acls
            chain.log.allow("ann", *permission)
            until("the stage is visible", lambda: HIDDEN_STAGE in mine.groups())
            assert check() == 0
            chain.log.remove_acls({*chain.log.describe_security().acls} - {*before}, allow_everything=True)
            until("the stage is hidden", lambda: HIDDEN_STAGE not in mine.groups())
