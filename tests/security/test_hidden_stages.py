"""Tests commands of users from whom a part of a pipeline is hidden."""

from collections.abc import Iterator

import pytest
from typer.testing import CliRunner, Result

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.security.acl_syntax import parse_acls
from raftlog.security.acls import Authorizer, Permission, Resource
from raftlog.security.users import Client
from raftlog.testing import LocalCluster

STAGE = "raftlog.stage.count.pay-by-id"
MIRROR = "raftlog.mirror.pay"


@pytest.mark.parametrize(
    ("acl", "visible"),
    [
        (("read", "topic", "other"), []),
        (("describe", "topic", "pay"), [STAGE, MIRROR]),
        (("describe", "cluster", None), [STAGE, MIRROR]),
        (("delete", "group", "*"), [STAGE, MIRROR]),
        (("describe", "group", MIRROR), [MIRROR]),
        (("describe", "group", "raftlog.mirror.*"), [MIRROR]),
        (("describe", "group", "raftlog.stage.count.*"), [STAGE]),
        (("read", "topic", "raftlog.stage.*"), [STAGE]),
        (("read", "topic", f"{STAGE}.regrouped"), [STAGE]),
        (("describe", "group", "raftlog.*"), []),
    ],
)
def test_which_permissions_reveal_a_stage_or_mirror(
    acl: tuple[str, str, str | None], visible: list[str]
) -> None:
    operation, resource, name = acl
    is_prefix = name is not None and name.endswith(".*")
    name = name[:-1] if name and is_prefix else name
    acls = parse_acls(Permission.ALLOW, "ann", "describe", "group", "*")
    acls += parse_acls(Permission.ALLOW, "ann", operation, resource, name, prefix=is_prefix)
    authorizer, ann, namesakes = Authorizer(acls), Client("User:ann", "127.0.0.1"), {STAGE: ["pay"]}
    groups = (STAGE, MIRROR)
    assert [
        each for each in groups if not authorizer.hides(ann, Resource.GROUP, each, namesakes.copy)
    ] == visible


def count(record: raftlog.Record, state) -> bytes:
    state.value = (state.value or 0) + 1
    return b"%d" % state.value


def send_and_count(log: raftlog.Log) -> bytes | None:
    with log.producer() as producer:
        for topic in ("pay", "orders"):
            producer.send(topic, {"id": 1})
    source = raftlog.regroup(["pay", "orders"], key="id")
    log.process(source, "out", "count", count, state=raftlog.State(), until="end").wait()
    with log.consumer("out") as consumer:
        return [record.value for record in consumer.records(until="end")][-1]


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Run a pipeline whose only regroup is named after a topic that ann may not see."""
    with LocalCluster(users={"ann": "x"}) as cluster:
        for name in ("pay", "orders", "out"):
            cluster.log.create_topic(name)
        assert send_and_count(cluster.log) == b"2"
        cluster.log.allow("ann", "read", "group", "count")
        cluster.log.allow("ann", "read", "topic", "orders")
        cluster.log.allow("ann", "all", "topic", "count.state")
        yield cluster


def run(cluster: LocalCluster, *arguments: str) -> Result:
    def connect(_: object) -> raftlog.Log:
        return raftlog.connect(servers=cluster.servers, user="ann", password="x")

    session = Session(connect, start=None, shutdown=None, plan=None)
    return CliRunner().invoke(app, ["groups", *arguments], obj=session, env={"COLUMNS": "300"})


@pytest.mark.slow
@pytest.mark.parametrize("sees_stage", [False, True])
def test_a_rewind_changes_nothing_if_a_stage_or_source_is_hidden(
    cluster: LocalCluster, sees_stage: bool
) -> None:
    if sees_stage:
        cluster.log.allow("ann", "write", "transactional-id", "count-", prefix=True)
    result = run(cluster, "rewind", "count", "--to", "earliest", "--yes")
    assert (result.exit_code, "topics that you may not describe" in result.output) == (1, True), result.output
    assert send_and_count(cluster.log) == b"4"

    cluster.log.allow("ann", "write", "transactional-id", "count-", prefix=True)
    cluster.log.allow("ann", "read", "topic", "pay")
    assert run(cluster, "rewind", "count", "--to", "earliest", "--yes").exit_code == 0
    assert send_and_count(cluster.log) == b"6"


@pytest.mark.slow
@pytest.mark.parametrize("denied", ["delete", "create"])
def test_a_rewind_changes_nothing_if_a_topic_may_not_be_emptied(cluster: LocalCluster, denied: str) -> None:
    cluster.log.allow("ann", "write", "transactional-id", "count-", prefix=True)
    cluster.log.allow("ann", "read", "topic", "pay")
    cluster.log.deny("ann", denied, "topic", "count.state")
    result = run(cluster, "rewind", "count", "--to", "earliest", "--yes")
    assert (result.exit_code, denied in result.output.lower()) == (1, True), result.output
    assert send_and_count(cluster.log) == b"4"


@pytest.mark.slow
def test_commands_say_that_a_part_is_hidden(cluster: LocalCluster, caplog) -> None:
    for arguments in (["list"], ["describe", "count"]):
        output = run(cluster, *arguments).output
        assert "partly hidden" in output
        assert "pay" not in output
    output = run(cluster, "reset", "count", "orders", "--to", "earliest").output
    assert "the reset has no effect" in output + caplog.text


@pytest.mark.slow
def test_a_deleted_topic_does_not_count_as_hidden(cluster: LocalCluster) -> None:
    cluster.log.commit_offsets("readers", {("orders", 0): 0, ("out", 0): 0})
    cluster.log.allow("ann", "describe", "group", "readers")
    assert "partly hidden" in run(cluster, "describe", "readers").output
    cluster.log.delete_topic("out")
    assert "partly hidden" not in run(cluster, "describe", "readers").output
