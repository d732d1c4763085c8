"""Tests that a command does what it showed, or nothing, if the cluster changes while it asks."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace
from waiting import PATIENCE_S

from raftlog.cli import groups, previews
from raftlog.client.admin.previews import preview
from raftlog.client.admin.previews.transactions import TransactionPreviews
from tests.console.console_kit import committed, make_dead_letters, recreate, write


@pytest.fixture
def name(cluster, request) -> str:
    """Create a topic with three records, and a group of the same name that has read one."""
    name = request.node.name.replace("[", "-").replace("]", "")
    cluster.log.create_topic(name)
    write(cluster.log, name, 3)
    cluster.log.commit_offsets(name, {(name, 0): 1})
    return name


@pytest.fixture
def confirm(run, monkeypatch):
    """Run a command as on a terminal, and call a function before its question is answered with yes."""

    def confirm(command: str, meanwhile: Callable[[], object]):
        monkeypatch.setattr(groups, "is_at_terminal", lambda: True)
        monkeypatch.setattr(previews, "ask", lambda _: meanwhile())
        return run(*command.split())

    return confirm


def is_rejected(result) -> bool:
    return result.exit_code == 1 and "nothing was done" in result.stderr


def test_a_reset_skips_only_the_records_that_it_counted(cluster, name, confirm) -> None:
    result = confirm(f"groups reset {name} {name} --to latest", lambda: write(cluster.log, name, 5))
    assert "The group skips 2 records." in result.stderr
    assert committed(cluster.log, name) == [3]


def test_a_reset_asks_nothing_while_the_group_has_members(cluster, name, confirm) -> None:
    with cluster.log.consumer(name, group=name) as consumer:
        consumer.poll(timeout=PATIENCE_S)
        result = confirm(f"groups reset {name} {name} --to latest", pytest.fail)
    assert (result.exit_code, "1 active member" in result.stderr) == (1, True)


@pytest.mark.parametrize("command", ["reset", "delete"])
def test_a_group_that_has_moved_is_left_alone(cluster, name, confirm, command) -> None:
    arguments = f"{name} {name} --to earliest" if command == "reset" else name
    result = confirm(
        f"groups {command} {arguments}", lambda: cluster.log.commit_offsets(name, {(name, 0): 2})
    )
    assert is_rejected(result)
    assert committed(cluster.log, name) == [2]


def test_the_coordinator_rejects_a_reset_of_a_group_that_moves_at_the_last_moment(
    cluster, name, confirm, monkeypatch
) -> None:
    monkeypatch.setattr(
        preview, "check_unchanged", lambda *_: cluster.log.commit_offsets(name, {(name, 0): 2})
    )
    assert is_rejected(confirm(f"groups reset {name} {name} --to earliest", lambda: None))
    assert committed(cluster.log, name) == [2]


@pytest.mark.slow_cases("delete-records")
@pytest.mark.parametrize("command", ["delete", "delete-records"])
def test_a_recreated_topic_is_left_alone(cluster, name, confirm, command) -> None:
    def replace_topic() -> None:
        recreate(cluster.log, name)
        write(cluster.log, name, 5)

    option = "" if command == "delete" else "--before latest"
    result = confirm(f"topics {command} {name} {option}", replace_topic)
    assert is_rejected(result)
    assert "3 records" in result.stderr
    assert cluster.log.describe_topic(name).partitions[0].records == 5


def test_newer_records_are_not_deleted(cluster, name, confirm) -> None:
    confirm(f"topics delete-records {name} --before latest", lambda: write(cluster.log, name, 5))
    assert cluster.log.describe_topic(name).partitions[0].records == 5


@pytest.mark.slow
def test_newer_tasks_are_not_dropped(cluster, name, confirm) -> None:
    with cluster.log.queue(name) as queue:
        assert queue.size() == 3
    result = confirm(f"queues reset {name} --to latest", lambda: write(cluster.log, name, 5))
    assert "drop 3 tasks" in result.stderr
    assert len(cluster.log.tasks(name)) == 5


@pytest.mark.slow
def test_newer_dead_letters_are_not_removed(cluster, name, confirm) -> None:
    log = cluster.log
    make_dead_letters(log, name, [None, None])
    result = confirm(f"dead-letters remove {name} --all", lambda: make_dead_letters(log, name, [None]))
    assert "removes 2 dead letters of group workers" in result.stderr
    assert [letter.task[:4] for letter in log.dead_letters(name)] == ["0-2-"]


@pytest.mark.slow_cases("False")
@pytest.mark.parametrize("is_last_moment", [False, True])
def test_the_next_transaction_is_not_aborted(cluster, name, confirm, monkeypatch, is_last_moment) -> None:
    if is_last_moment:  # only the coordinator can notice it
        monkeypatch.setattr(preview, "check_unchanged", lambda *_: None)
    with cluster.log.producer(transactional_id=name) as producer:
        transactions = [producer.transaction().begin()]
        transactions[0].send(name, b"first").result(PATIENCE_S)

        def begin_the_next() -> None:
            transactions[0].commit()
            transactions.append(producer.transaction().begin())
            transactions[1].send(name, b"second").result(PATIENCE_S)

        result = confirm(f"transactions abort {name}", begin_the_next)
        assert "no other one was aborted" in result.stderr if is_last_moment else is_rejected(result)
        transactions[1].commit()


@pytest.mark.parametrize("state", ["prepare_abort", "prepare_commit", "complete_commit"])
def test_a_transaction_that_begins_after_an_ended_one_is_not_aborted(
    cluster, name, run, monkeypatch, state
) -> None:
    describe = TransactionPreviews.describe_transaction

    async def describe_earlier(self, transactional_id):
        return replace(await describe(self, transactional_id), state=state)

    monkeypatch.setattr(TransactionPreviews, "describe_transaction", describe_earlier)
    # The end of the block raises if the transaction was aborted.
    with cluster.log.producer(transactional_id=name) as producer, producer.transaction():
        producer.send(name, b"next").result(PATIENCE_S)
        assert is_rejected(run("transactions", "abort", name, "--yes"))


def test_a_committed_transaction_is_not_reported_as_aborted(cluster, name, run) -> None:
    with cluster.log.producer(transactional_id=name) as producer, producer.transaction():
        producer.send(name, b"kept")
    assert "no transaction was aborted" in run("transactions", "abort", name, "--yes").stdout
