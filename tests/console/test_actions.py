"""Tests that each console action has the same effect as its shell command, and does only what its preview
showed.
"""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from waiting import PATIENCE_S, until

import raftlog
from raftlog import Log
from raftlog.api.extension import Bootstrap
from raftlog.client.admin.previews.topics import TopicPreviews
from raftlog.console.action_routes import ACTIONS
from raftlog.console.actions.action import Confirmation
from raftlog.console.commands import CommandBuilder
from raftlog.errors import AuthenticationFailed, UnknownTopic
from raftlog.security.acl_syntax import describe_acl
from raftlog.security.credentials import Credentials
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser, committed, make_dead_letters, process_to_dead_letters, write

ROOT_PASSWORD, NEW_PASSWORD = "of the root", "it's $new"
SHELL_HOSTILE_NAME = '-it\'s $(id) `id` \\ "so" | & ä'
"""A name full of characters that are special to a shell or an option parser."""

Case = Callable[[LocalCluster], tuple[str, dict[str, Any], Callable[[], Any]]]
"""A test case. It prepares a cluster and returns an action's name, its fields, and a function that observes
the action's effect.
"""
CASES: dict[str, Case] = {}


def case(prepare: Case) -> Case:
    CASES[prepare.__name__] = prepare
    return prepare


def topic_summary(log: Log, topic: str) -> Any:
    if topic not in log.topics():
        return None
    found = log.describe_topic(topic)
    return len(found.partitions), len(found.partitions[0].replicas), found.config


def records(log: Log, topic: str, with_times: bool = False) -> Any:
    with log.consumer(topic) as consumer:
        found = list(consumer.records(until="end"))
    return sorted(
        (each.partition, each.offset, each.key, each.value, each.headers, with_times and each.timestamp_ms)
        for each in found
    )


@case
def create_topic(cluster):
    settings = {"retention_ms": "7d", "retention_bytes": " 1GiB", "cleanup_policy": "compact,delete"}
    body = {"topic": "-new", "partitions": "3", "replicas": "1", "settings": settings}
    return "create-topic", body, lambda: topic_summary(cluster.log, "-new")


@case
def alter_topic(cluster):
    cluster.log.create_topic("altered", config={"retention_bytes": "1GB", "segment_ms": "1d"})
    body = {"topic": "altered", "partitions": "2", "settings": {"retention_ms": "2h", "retention_bytes": ""}}
    return "alter-topic", body | {"replicas": "auto"}, lambda: topic_summary(cluster.log, "altered")


@case
def delete_topic(cluster):
    cluster.log.create_topic("deleted")
    return "delete-topic", {"topic": "deleted"}, lambda: topic_summary(cluster.log, "deleted")


def add_send_case(topic: str, **body: Any) -> None:
    def prepare(cluster):
        cluster.log.create_topic(topic, partitions=3)
        return (
            "send-record",
            {"topic": topic, **body},
            lambda: records(cluster.log, topic, "timestamp" in body),
        )

    CASES[f"send_{topic}"] = prepare


add_send_case(
    "line",
    key=SHELL_HOSTILE_NAME,
    value=SHELL_HOSTILE_NAME + "%s",
    headers=f"{SHELL_HOSTILE_NAME}=a=b\nempty=",
)
add_send_case("lines", value='{\n\t"a": "\x1b\u202e\x9b"\r\n}', partition="2")
add_send_case("bytes", key="hex:00ff", value="hex:80", headers="raw=hex:0a")
add_send_case("tombstone", key="k", tombstone=True)
add_send_case("empty", key="hex:", value="", partition="1")
add_send_case("list", key="k", value="[1, 2]")
add_send_case("copy", value="x" * 70_000, headers='["a=b", null]', partition="2", timestamp="1700000000000")


def add_send_again_case(topic: str, to: str) -> None:
    def prepare(cluster):
        for name in {topic, to}:
            cluster.log.create_topic(name, partitions=5)
        with cluster.log.producer() as producer:
            for value in (b"before", b"\xff\n", b"after"):
                producer.send(topic, value, b"k", [("h", None), ("h", b"\0")], 4, 1_700_000_000_000)
        body = {"topic": topic, "partition": "4", "offset": "1", "to": to}
        return "send-again", body, lambda: records(cluster.log, to, with_times=True)

    CASES[f"send_again_{to}"] = prepare


add_send_again_case("-same", "-same")
add_send_again_case("one", "another")


def add_queue_case(name: str, action: str, fields: Callable[[list[str], str], dict[str, str]]) -> None:
    def prepare(cluster):
        log = cluster.log
        log.create_topic(name)
        failed = make_dead_letters(log, name, [b"a", b"b"])
        with log.queue(name) as queue:
            waiting = queue.put(b"c")

        def observe():
            return [each.value for each in log.tasks(name)], [each.value for each in log.dead_letters(name)]

        return action, {"topic": name, **fields(failed, waiting)}, observe

    CASES[name] = prepare


add_queue_case("retry_task", "retry-task", lambda failed, _: {"task": failed[1]})
add_queue_case("remove_task", "remove-task", lambda _, waiting: {"task": waiting})
add_queue_case("revive_one", "revive-letters", lambda *_: {"letter": "0:0", "source": "revive_one.dead"})
add_queue_case("revive_all", "revive-letters", lambda *_: {"letter": "all"})
add_queue_case("remove_one", "remove-letters", lambda *_: {"letter": "0:0"})
add_queue_case("remove_all", "remove-letters", lambda *_: {"letter": "all"})


def add_processor_case(name: str, action: str) -> None:
    def prepare(cluster):
        log = cluster.log
        log.create_topic(name)
        process_to_dead_letters(log, name, "another", [b"a"])
        process_to_dead_letters(log, name, name, [b"b"])

        def observe():
            letters = [(each.group, each.value) for each in log.dead_letters(name)]
            return letters, log.describe_group(name).lag, len(records(log, name))

        return action, {"topic": name, "letter": "all", "group": name}, observe

    CASES[name] = prepare


add_processor_case("revive_processed", "revive-letters")
add_processor_case("remove_processed", "remove-letters")


@case
def reset_group(cluster):
    cluster.log.create_topic("-read", partitions=2)
    write(cluster.log, "-read", 3)
    write(cluster.log, "-read", 5, partition=1)
    cluster.log.commit_offsets(SHELL_HOSTILE_NAME, {("-read", 0): 1})
    body = {"group": SHELL_HOSTILE_NAME, "topic": "-read", "to": "latest"}
    return "reset-group", body, lambda: committed(cluster.log, SHELL_HOSTILE_NAME)


MEANWHILE: dict[str, Callable[[Log], Any]] = {
    "reset_group": lambda log: write(log, "-read", 7),
    "revive_processed": lambda log: process_to_dead_letters(
        log, "revive_processed", "revive_processed", [b"c"]
    ),
    "remove_processed": lambda log: process_to_dead_letters(
        log, "remove_processed", "remove_processed", [b"c"]
    ),
}
"""What arrives after the preview of a case. Neither the dialog nor its command may touch it."""


def logs_in(cluster: LocalCluster, user: str) -> bool:
    try:
        with raftlog.connect(servers=cluster.servers, user=user, password=NEW_PASSWORD):
            return True
    except AuthenticationFailed:
        return False


@case
def add_user(cluster):
    return (
        "add-user",
        {"user": SHELL_HOSTILE_NAME, "password": NEW_PASSWORD},
        lambda: logs_in(cluster, SHELL_HOSTILE_NAME),
    )


@case
def set_password(cluster):
    cluster.log.add_user("ann", "old")
    return "set-password", {"user": "ann", "password": NEW_PASSWORD}, lambda: logs_in(cluster, "ann")


@case
def remove_user(cluster):
    cluster.log.add_user("bob", NEW_PASSWORD)
    return "remove-user", {"user": "bob"}, lambda: logs_in(cluster, "bob")


def acls(log: Log) -> list[str]:
    return sorted(map(describe_acl, log.describe_security().acls))


@case
def add_permission(cluster):
    body = {"permission": "deny", "user": "eve", "operations": "read,describe", "resource": "group"}
    return (
        "add-permission",
        body | {"name": SHELL_HOSTILE_NAME, "prefix": True, "host": "::1"},
        lambda: acls(cluster.log),
    )


@case
def remove_permission_but_not_that_of_another_address(cluster):
    for host in ("*", "10.0.0.7"):
        cluster.log.allow("User:ANONYMOUS", "read", "topics", host=host)
    return "remove-permission", {"sentence": "allow ANONYMOUS read topics"}, lambda: acls(cluster.log)


def quotas(log: Log) -> Any:
    return sorted(map(repr, log.describe_security().quotas))


@case
def set_quota(cluster):
    cluster.log.set_quota({"consumer_byte_rate": 5}, user="", client_id=SHELL_HOSTILE_NAME)
    limits = {"producer_byte_rate": "1MiB", "consumer_byte_rate": "", "request_percentage": "12.5"}
    return (
        "set-quota",
        {"user": "", "client_id": SHELL_HOSTILE_NAME, "limits": limits},
        lambda: quotas(cluster.log),
    )


@case
def remove_quota(cluster):
    cluster.log.set_quota({"consumer_byte_rate": 5, "producer_byte_rate": 7}, user="ann")
    return "remove-quota", {"user": "ann"}, lambda: quotas(cluster.log)


@case
def abort_transaction(cluster):
    cluster.log.create_topic("open")
    transaction = cluster.log.producer(transactional_id=SHELL_HOSTILE_NAME).transaction().begin()
    transaction.send("open", b"x").result(PATIENCE_S)
    return (
        "abort-transaction",
        {"id": SHELL_HOSTILE_NAME},
        lambda: transaction and cluster.log.describe_transaction(SHELL_HOSTILE_NAME).state == "ongoing",
    )


@contextmanager
def cluster_with_console(write: bool) -> Iterator[tuple[LocalCluster, Browser]]:
    """Start a cluster, and a console that is logged in to it as an external super user."""
    with (
        LocalCluster(users={"root": ROOT_PASSWORD}, super_users=["root"]) as cluster,
        raftlog.connect(servers=cluster.servers, user="root", password=ROOT_PASSWORD) as log,
        raftlog.console(log, write=write) as console,
    ):
        yield cluster, Browser(console)


@pytest.fixture(scope="module")
def twins() -> Iterator[tuple[tuple[LocalCluster, Browser], tuple[LocalCluster, Browser]]]:
    """Start two identical clusters, each with a console.

    The first is changed through its console. The second is changed by running the commands that its read-only
    console shows.
    """
    with cluster_with_console(write=True) as one, cluster_with_console(write=False) as other:
        yield one, other


def run_in_bash(command: str) -> None:
    """Run a command in bash, and answer "y" to its confirmation prompt."""
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "LC_ALL": "C.UTF-8",
        "RAFTLOG_PASSWORD": ROOT_PASSWORD,
        "RAFTLOG_NEW_PASSWORD": NEW_PASSWORD,
    }
    done = subprocess.run(
        ["bash", "-o", "pipefail", "-c", command],
        input=b"y\n",
        env=environment,
        capture_output=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, (command, done.stderr.decode())


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_the_shown_command_has_the_same_effect(twins, name: str) -> None:
    (one, writer), (other, reader) = twins
    action, body, observe = CASES[name](one)
    meanwhile = MEANWHILE.get(name, lambda _: None)
    plan = writer.plan(action, **body)
    meanwhile(one.log)
    before = observe()
    status, said = writer.do(action, body, plan["seal"], plan["asks"])
    assert status == 200, said
    assert observe() != before

    action, body, observe_other = CASES[name](other)
    plan = reader.plan(action, **body)
    meanwhile(other.log)
    assert reader.do(action, body, plan["seal"], plan["asks"])[0] == 403
    assert observe_other() == before
    run_in_bash(plan["command"])
    assert observe_other() == observe()
    assert not any(each in f"{plan} {said}" for each in (ROOT_PASSWORD, NEW_PASSWORD))


def test_every_action_has_a_test_case() -> None:
    source = Path(__file__).read_text().partition("@contextmanager")[0]
    assert [name for name in ACTIONS if f'"{name}"' not in source] == []


@pytest.mark.parametrize(
    ("name", "credentials", "variables"),
    [
        ("default", None, ""),
        ("payments", None, "RAFTLOG_CLUSTER=payments "),
        ("default", Credentials("ann", "secret", server_name="raftlog"), "RAFTLOG_USER=ann "),
        ("a:1", Credentials("a b", "secret"), "RAFTLOG_SERVERS='a:1,[::1]:2' RAFTLOG_USER='a b' "),
        ("a:1", Credentials(token="secret"), "RAFTLOG_SERVERS='a:1,[::1]:2' "),
    ],
)
def test_commands_name_the_cluster_and_the_user(name, credentials, variables) -> None:
    bootstrap = Bootstrap(name, "", b"secret", (("a", 1), ("::1", 2)), _credentials=credentials)
    assert CommandBuilder(bootstrap).command("raftlog status") == f"{variables}raftlog status"


def test_commands_name_the_default_cluster_where_the_shell_has_another(monkeypatch) -> None:
    monkeypatch.setenv("RAFTLOG_CLUSTER", "production")
    shell = CommandBuilder(Bootstrap("default", "", b"secret", (("a", 1),)))
    assert shell.command("raftlog status") == "RAFTLOG_CLUSTER=default raftlog status"


def test_no_repr_shows_a_password() -> None:
    assert "secret" not in repr(Confirmation("secret"))


def test_deleting_a_topic_needs_its_name_and_an_unchanged_plan(cluster, writer: Browser) -> None:
    log, body = cluster.log, {"topic": "precious"}
    log.create_topic("precious")
    plan = writer.plan("delete-topic", **body)
    assert (plan["destroys"], plan["asks"]) == (True, "precious")
    assert writer.do("delete-topic", body, plan["seal"], "Precious")[0] == 400
    assert writer.do("delete-topic", body, "", "precious")[0] == 400
    log.delete_topic("precious")
    log.create_topic("precious")
    status, answer = writer.do("delete-topic", body, plan["seal"], "precious")
    assert (status, "has changed since it was shown" in answer["message"]) == (400, True)
    assert "precious" in log.topics()
    writer.act("delete-topic", **body)
    assert writer.get("topics?search=precious")["rows"] == [], (
        "the next response must already show the deletion"
    )


@pytest.mark.parametrize(
    ("settings", "destroys"),
    [
        ({"retention_ms": "6d"}, True),
        ({"retention_bytes": "1TB"}, True),
        ({"cleanup_policy": "compact"}, True),
        ({"retention_ms": "8d"}, False),
        ({"retention_ms": ""}, False),
        ({"max_message_bytes": "1MB"}, False),
    ],
    ids=str,
)
def test_settings_that_remove_records_are_confirmed(cluster, browser: Browser, settings, destroys) -> None:
    cluster.log.create_topic("kept", config={"retention_ms": "7d"}, exist_ok=True)
    plan = browser.plan("alter-topic", topic="kept", settings=settings)
    assert (plan["destroys"], bool(plan["warnings"]), bool(plan["asks"])) == (destroys,) * 3


def test_lowering_the_compaction_lag_needs_confirmation(cluster, browser: Browser) -> None:
    cluster.log.create_topic("history", config={"cleanup_policy": "compact", "min_compaction_lag_ms": "30d"})
    for lag, asks in (("", "history"), ("1d", "history"), ("60d", "")):
        assert (
            browser.plan("alter-topic", topic="history", settings={"min_compaction_lag_ms": lag})["asks"]
            == asks
        )


def test_retention_that_looks_like_a_mistake_is_pointed_out(cluster, browser: Browser) -> None:
    plan = browser.plan("create-topic", topic="week", settings={"retention_ms": "7"})
    assert "for only 7ms" in plan["warnings"][0]
    cluster.log.create_topic("newest", config={"cleanup_policy": "compact"})
    plan = browser.plan("alter-topic", topic="newest", settings={"retention_ms": "7d"})
    assert "retention has no effect" in plan["warnings"][0]


def test_task_revived_elsewhere_is_not_enqueued_twice(cluster, writer: Browser) -> None:
    log = cluster.log
    log.create_topic("twice")
    with log.queue("twice", retries=0, results="none") as queue:
        body = {"topic": "twice", "task": queue.put(b"a")}
        (task,) = queue.take(timeout=PATIENCE_S)
        with suppress(ValueError), task:
            raise ValueError("no such codec")
    until("the task is dead-lettered", lambda: log.dead_letters("twice"))
    plan = writer.plan("retry-task", **body)
    log.retry_dead_letters("twice", "all")
    assert writer.do("retry-task", body, plan["seal"])[0] == 400
    assert len(log.tasks("twice")) == 1
    assert "a second time" in writer.plan("retry-task", **body)["warnings"][0]


def test_a_dialog_that_cancels_a_task_removes_no_dead_letter(cluster, writer: Browser) -> None:
    log = cluster.log
    log.create_topic("meanwhile")
    with log.queue("meanwhile", retries=0) as queue:
        body = {"topic": "meanwhile", "task": queue.put(b"a")}
        plan = writer.plan("remove-task", **body)
        (task,) = queue.take(timeout=PATIENCE_S)
        with suppress(ValueError), task:
            raise ValueError("no such codec")
    until("the task is dead-lettered", lambda: log.dead_letters("meanwhile"))
    assert writer.do("remove-task", body, plan["seal"])[0] == 400
    assert log.dead_letters("meanwhile")


def test_a_new_quota_names_the_limits_that_stay(cluster, browser: Browser) -> None:
    """The dialog's empty fields read "no limit", so the plan must say which existing limits are kept."""
    cluster.log.set_quota({"consumer_byte_rate": "1MB", "producer_byte_rate": "1MB"}, client_id="etl")
    says = browser.plan("set-quota", client_id="etl", limits={"producer_byte_rate": "2MB"})["says"]
    assert says.endswith("This quota already exists, and will keep its consumer_byte_rate.")


def test_a_change_that_fails_half_way_says_what_was_done(cluster, writer: Browser, monkeypatch) -> None:
    cluster.log.create_topic("half")
    monkeypatch.setattr(TopicPreviews, "_wait_for_partitions", AsyncMock(side_effect=UnknownTopic("gone")))
    body = {"topic": "half", "partitions": "2", "settings": {"segment_ms": "1d"}}
    status, answer = writer.do("alter-topic", body, writer.plan("alter-topic", **body)["seal"])
    assert (status, "has its new settings, but" in answer["message"]) == (404, True)


def test_mistakes_in_a_record_are_named_before_it_is_sent(cluster, browser: Browser) -> None:
    cluster.log.create_topic("table", config={"cleanup_policy": "compact"})
    assert "needs a key" in browser.ask("/api/plan/send-record", "POST", {"topic": "table"})[2]["message"]
    assert browser.plan("send-record", topic="table", key="k", tombstone=True)["destroys"]
    assert browser.plan("send-record", topic="table", key="k", value='{"a": 1}')["warnings"] == []
    assert "JSON" in browser.plan("send-record", topic="table", key="k", value="{a: 1}")["warnings"][0]
    status, _, answer = browser.ask("/api/plan/send-record", "POST", {"topic": "table", "value": "x" * 2**22})
    assert (status, "up to 4MiB" in answer["message"]) == (400, True)


def test_uncommitted_or_aborted_record_cannot_be_resent(cluster, browser: Browser) -> None:
    cluster.log.create_topic("aborted")
    body = {"topic": "aborted", "partition": "0", "offset": "0", "to": "aborted"}
    with cluster.log.producer(transactional_id="aborted") as producer:
        transaction = producer.transaction().begin()
        transaction.send("aborted", b"x").result(PATIENCE_S)
        assert browser.ask("/api/plan/send-again", "POST", body)[0] == 400
        transaction.abort()
    until("the transaction has ended", lambda: not cluster.log.open_transactions("aborted"))
    assert browser.ask("/api/plan/send-again", "POST", body)[0] == 400


def test_the_first_permission_and_mistyped_names_are_pointed_out(cluster, browser: Browser) -> None:
    cluster.log.create_topic("orders")
    until("the console lists the topic", lambda: browser.get("topics?search=orders")["rows"])
    body = {"permission": "allow", "user": "ann", "operations": "read", "resource": "topic", "name": "odrers"}
    plan = browser.plan("add-permission", **body)
    assert "this is the first ACL" in plan["warnings"][0]
    assert (
        plan["says"] == "There is no user 'ann' yet. There is no topic 'odrers' yet. Did you mean 'orders'?"
    )


@pytest.mark.parametrize("path", ["/api/plan/create-topic", "/api/do/create-topic"])
def test_other_sites_can_neither_plan_nor_run_actions(cluster, writer: Browser, path: str) -> None:
    body = {"topic": "intruded"}
    path += f"?seal={writer.plan('create-topic', **body)['seal']}"
    assert writer.ask(path, "POST", body, Authorization="")[0] == 401
    assert writer.ask(path, "POST", body, Origin="https://example.org")[0] == 403
    assert writer.ask(path, "POST", body, Host="example.org")[0] == 403
    assert writer.ask(path)[0] == 405
    assert "intruded" not in cluster.log.topics()


def test_a_path_that_only_starts_like_the_plan_route_does_not_write(cluster, browser: Browser) -> None:
    body = {"topic": "intruded"}
    seal = browser.plan("create-topic", **body)["seal"]
    for path in ("/api/plan/../do/create-topic", "/api/plan/..%2Fdo%2Fcreate-topic"):
        assert 400 <= browser.ask(f"{path}?seal={seal}", "POST", body)[0] < 500
    assert "intruded" not in cluster.log.topics()


def test_more_partitions_for_a_compacted_topic_must_be_forced(cluster, writer: Browser) -> None:
    cluster.log.create_topic("prices", config={"cleanup_policy": "compact"})
    with cluster.log.producer() as producer:
        producer.send("prices", b"12", key=b"tea")
    body = {"topic": "prices", "partitions": "2"}
    assert "Force more partitions" in writer.ask("/api/plan/alter-topic", "POST", body)[2]["message"]
    plan = writer.plan("alter-topic", **body, force=True)
    assert (plan["asks"], "--force" in plan["command"]) == ("prices", True)
    assert "deleted keys" in plan["warnings"][0]
