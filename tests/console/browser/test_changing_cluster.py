"""Runs every dialog in a browser while the cluster changes between the preview and the confirmation.

Each dialog must then do exactly what its preview said, or nothing.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from selenium.webdriver.common.keys import Keys
from waiting import PATIENCE_S

import raftlog
from raftlog import Log
from raftlog.console.action_routes import ACTIONS
from raftlog.console.server import Console
from raftlog.security.acl_syntax import describe_acl
from raftlog.testing import LocalCluster
from tests.console.browser.pages import Pages
from tests.console.console_kit import committed, make_dead_letters, process_to_dead_letters, recreate, write

NOTHING = object()


@dataclass
class Dialog:
    """How to open a dialog, what changes while it is open, and what confirming it must do."""

    path: str
    clicks: list[str]
    """The texts of the buttons that open the dialog."""
    previews: str
    meanwhile: Callable[[], Any]
    observe: Callable[[], Any]
    result: Any = NOTHING
    """What ``observe`` returns after the confirmation. With NOTHING, the dialog must reject it."""
    inputs: dict[str, str] = field(default_factory=dict)


ROWS: dict[str, tuple[str, Callable[[Log, str], Dialog]]] = {}
"""Maps a row's name to its action, and to a function that prepares it with a new topic of that name."""


def row(action: str):
    def add(prepare):
        ROWS[prepare.__name__] = action, prepare
        return prepare

    return add


def values(log: Log, topic: str) -> list[bytes]:
    with log.consumer(topic) as consumer:
        return [record.value for record in consumer.records(until="end")]


def letters(log: Log, topic: str) -> list[tuple[str, bytes]]:
    return sorted((letter.group, letter.value) for letter in log.dead_letters(topic))


def tasks(log: Log, topic: str) -> list[bytes]:
    return [task.value for task in log.tasks(topic)]


def acls(log: Log) -> list[str]:
    return sorted(map(describe_acl, log.describe_security().acls))


# -- topics and records --------------------------------------------------------------------------------------


@row("create-topic")
def name_is_taken(log, name):
    log.delete_topic(name)
    return Dialog(
        "/topics",
        ["New topic…"],
        "3 partitions",
        lambda: log.create_topic(name),
        lambda: len(log.describe_topic(name).partitions),
        inputs={"topic": name, "partitions": "3"},
    )


@row("alter-topic")
def altered_topic_is_recreated(log, name):
    return Dialog(
        f"/topics/{name}",
        ["Change…"],
        "older than 2h",
        lambda: recreate(log, name),
        lambda: log.describe_topic(name).config,
        inputs={"retention_ms": "2h"},
    )


@row("delete-topic")
def deleted_topic_is_recreated(log, name):
    write(log, name, 3)
    return Dialog(f"/topics/{name}", ["Delete…"], "its 3 records", lambda: recreate(log, name), log.topics)


@row("delete-topic")
def deleted_topic_gets_records(log, name):
    return Dialog(
        f"/topics/{name}",
        ["Delete…"],
        "any that are written",
        lambda: write(log, name, 3),
        lambda: name in log.topics(),
        result=False,
    )


@row("send-record")
def topic_becomes_compacted_before_a_tombstone(log, name):
    return Dialog(
        f"/topics/{name}",
        ["Send a record…"],
        '{"key":"k","value":null}',
        lambda: log.alter_topic(name, {"cleanup_policy": "compact"}),
        lambda: values(log, name),
        inputs={"key": "k", "tombstone": " "},
    )


@row("send-again")
def another_record_takes_the_offset(log, name):
    def recreate_with_the_same_timestamp():
        recreate(log, name)
        with log.producer() as producer:
            producer.send(name, b"another", timestamp_ms=1_700_000_000_000)

    with log.producer() as producer:
        producer.send(name, b"shown", timestamp_ms=1_700_000_000_000)
    return Dialog(
        f"/records?topic={name}",
        ["shown", "Send again…"],
        "-p 0:0",
        recreate_with_the_same_timestamp,
        lambda: values(log, name),
    )


# -- groups --------------------------------------------------------------------------------------------------


def reset_to_the_end(log, name, meanwhile, result=NOTHING):
    write(log, name, 3)
    log.commit_offsets(name, {(name, 0): 0})
    return Dialog(
        f"/group?name={name}",
        ["Reset offsets…"],
        "skips 3 records",
        meanwhile,
        lambda: committed(log, name),
        result,
        inputs={"to": "the end"},
    )


@row("reset-group")
def records_arrive(log, name):
    return reset_to_the_end(log, name, lambda: write(log, name, 500), result=[3])


@row("reset-group")
def a_consumer_commits(log, name):
    def consume():
        write(log, name, 500)
        log.commit_offsets(name, {(name, 0): 503})

    return reset_to_the_end(log, name, consume)


@row("reset-group")
def group_is_deleted(log, name):
    return reset_to_the_end(log, name, lambda: log.delete_group(name))


# -- tasks and dead letters ----------------------------------------------------------------------------------


@row("retry-task")
def task_is_retried_elsewhere(log, name):
    (task,) = make_dead_letters(log, name, [b"a"])
    return Dialog(
        f"/tasks?topic={name}",
        [f"find {task}", "Revive…"],
        "as a new task",
        lambda: log.retry_task(name, task),
        lambda: tasks(log, name),
    )


@row("remove-task")
def task_becomes_a_dead_letter(log, name):
    with log.queue(name, retries=0) as queue:
        queue.put(b"a")
    return Dialog(
        f"/tasks?topic={name}",
        ["Remove…"],
        "no longer be delivered",
        lambda: make_dead_letters(log, name, [None]),
        lambda: letters(log, name),
    )


@row("remove-letters")
def more_dead_letters_arrive_beside_those_of_another_group(log, name):
    make_dead_letters(log, name, [b"a"])
    make_dead_letters(log, name, [None], group="audit")
    return Dialog(
        f"/dead-letters?topic={name}&group=workers",
        ["Remove all…"],
        "removes 1 dead letter of group workers.",
        lambda: make_dead_letters(log, name, [b"later"]),
        lambda: letters(log, name),
        result=[("audit", b"a"), ("workers", b"later")],
    )


@row("revive-letters")
def a_dead_letter_is_removed_elsewhere(log, name):
    make_dead_letters(log, name, [b"a", b"b"])
    return Dialog(
        f"/dead-letters?topic={name}&group=workers",
        ["Revive all…"],
        "retries 2 dead letters",
        lambda: log.remove_dead_letters(name, ["0:0"]),
        lambda: (letters(log, name), tasks(log, name)),
    )


@row("revive-letters")
def a_processor_makes_more_dead_letters(log, name):
    process_to_dead_letters(log, name, name, [b"a"])
    return Dialog(
        f"/dead-letters?topic={name}&group={name}",
        ["Revive all…"],
        "in its own group only",
        # The processor would run the retry at once, so the new dead letter is made before the confirmation.
        lambda: process_to_dead_letters(log, name, name, [b"later"]),
        lambda: (letters(log, name), values(log, name)),
        result=([(name, b"later")], [b"a", b"later"]),
    )


# -- transactions --------------------------------------------------------------------------------------------


@row("abort-transaction")
def the_next_transaction_begins(log, name):
    producer = log.producer(transactional_id=name, transaction_timeout_ms=600_000)
    transactions = [producer.transaction().begin()]
    transactions[0].send(name, b"first").result(PATIENCE_S)

    def begin_the_next():
        transactions[0].commit()
        transactions.append(producer.transaction().begin())
        transactions[1].send(name, b"second").result(PATIENCE_S)

    return Dialog(
        f"/transactions?search={name}",
        ["Abort…"],
        "TransactionAborted",
        begin_the_next,
        lambda: log.describe_transaction(name).state,
    )


# -- users, permissions and quotas ---------------------------------------------------------------------------

PASSWORDS = {"password": "secret", "again": "secret"}


@row("add-user")
def name_gets_a_permission(log, name):
    return Dialog(
        "/access",
        ["New user…"],
        f"users add {name}",
        lambda: log.allow(name, "all", "topics"),
        lambda: log.describe_security().users,
        inputs={"user": name, **PASSWORDS},
    )


@row("set-password")
def user_is_removed(log, name):
    log.add_user(name, "old")
    return Dialog(
        f"/access?search={name}",
        ["Password…"],
        "users passwd",
        lambda: log.remove_user(name),
        lambda: log.describe_security().users,
        inputs=PASSWORDS,
    )


@row("remove-user")
def user_gets_a_permission(log, name):
    log.add_user(name, "old")
    return Dialog(
        f"/access?search={name}",
        ["Remove…"],
        "users remove",
        lambda: log.allow(name, "read", "topics"),
        lambda: log.describe_security().users,
    )


@row("add-permission")
def new_permission_becomes_the_first(log, name):
    log.allow("ann", "read", "topics")
    return Dialog(
        "/access?of=permissions",
        ["New permission…"],
        f"acls allow {name} read topic x",
        lambda: log.remove_acls(log.describe_security().acls, allow_everything=True),
        lambda: acls(log),
        inputs={"user": name, "name": "x", "read": " "},
    )


@row("remove-permission")
def permission_becomes_the_last(log, name):
    for user in (name, "ann"):
        log.allow(user, "read", "topics")
    return Dialog(
        f"/access?of=permissions&user={name}",
        ["Remove…"],
        f"acls remove allow {name}",
        lambda: log.remove_acls(acl for acl in log.describe_security().acls if name not in acl.principal),
        lambda: acls(log),
    )


def change_quota(log, name, button, previews, inputs):
    log.set_quota({"producer_byte_rate": 5}, user=name)
    return Dialog(
        f"/access?of=quotas&search={name}",
        [button],
        previews,
        lambda: log.set_quota({"consumer_byte_rate": 7}, user=name),
        lambda: log.describe_security().quotas,
        inputs=inputs,
    )


@row("set-quota")
def changed_quota_gets_a_limit(log, name):
    return change_quota(log, name, "Change…", "request_percentage=9", {"request_percentage": "9"})


@row("remove-quota")
def removed_quota_gets_a_limit(log, name):
    return change_quota(log, name, "Remove…", "the quota's producer_byte_rate.", {})


# -- the tests -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def console(cluster: LocalCluster) -> Iterator[Console]:
    with raftlog.console(cluster.log, write=True) as console:
        yield console


def test_every_action_has_a_row() -> None:
    assert {action for action, _ in ROWS.values()} == set(ACTIONS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_a_dialog_does_what_it_previewed_or_nothing(
    cluster: LocalCluster, pages: Pages, console: Console, name: str
) -> None:
    action, prepare = ROWS[name]
    cluster.log.create_topic(name)
    dialog = prepare(cluster.log, name)
    pages.open(console, dialog.path, "")
    for text in dialog.clicks:
        if text.startswith("find "):
            pages.find("input[type=search]").send_keys(text.removeprefix("find "), Keys.ENTER)
        else:
            pages.find("main button:enabled, dialog button", text).click()
    for input_name, text in dialog.inputs.items():
        pages.find(f"dialog [name={input_name}]").send_keys(text)
    pages.wait_for(dialog.previews, "dialog .plan[aria-busy=false]")
    if asks := pages.text("dialog .confirmation:not([hidden]) strong"):
        pages.find("dialog .confirmation input").send_keys(asks)

    dialog.meanwhile()
    before = dialog.observe()
    pages.find("dialog .buttons button:last-child").click()
    if dialog.result is NOTHING:
        pages.wait_for("nothing was done", "dialog .failure")
        assert dialog.observe() == before
    else:
        pages.find("#told p:not(.bad)")
        assert dialog.observe() == dialog.result != before

    requests = pages.driver.execute_script(
        "return performance.getEntriesByType('resource').map((r) => r.name)"
    )
    assert any(f"/api/do/{action}?" in address for address in requests)
    pages.driver.get("about:blank")
    # A rejected request is logged, but a script must not fail.
    assert [error for error in pages.errors() if error["source"] in ("javascript", "console-api")] == []
