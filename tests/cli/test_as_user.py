"""Tests for commands that a logged-in user runs from outside the Ray cluster, mainly those that change
permissions.
"""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

import raftlog
from raftlog.errors import AuthenticationFailed, ConnectionLost
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.cli_kit import commands_of


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(users={"ann": "one", "bob": "two"}, super_users=["ann"]) as cluster:
        yield cluster


@pytest.mark.slow
def test_change_that_locks_out_its_author_needs_confirmation(cluster: LocalCluster) -> None:
    ann, bob = commands_of(cluster, "ann", "one"), commands_of(cluster, "bob", "two")
    assert "locks you out" not in ann("acls", "allow", "bob", "describe", "cluster", "--yes").stderr
    assert bob("acls", "list").stdout == "allow bob describe cluster\n"
    refused = bob("acls", "allow", "bob", "alter", "cluster")
    assert refused.exit_code == 1
    assert "User:bob may not ALTER the cluster" in refused.stderr

    result = ann("security", "--super-user", "root", input="n\n")
    assert result.exit_code == 1
    assert "this change locks you out: User:ann cannot undo it" in result.stderr
    assert cluster.log.describe_security().settings.super_users == ("User:ann",)
    assert ann("security", "--super-user", "root", input="y\n").exit_code == 0
    assert "User:ann may not" in ann("security").stderr


@pytest.mark.slow
def test_users_can_change_only_their_own_passwords(cluster: LocalCluster) -> None:
    cluster.log.allow("bob", "read", "topics")
    bob = commands_of(cluster, "bob", "two")
    assert "User:bob may not ALTER" in bob("users", "passwd", "ann", input="three\n").stderr
    assert bob("users", "passwd", "bob", input="three\n").exit_code == 0
    with pytest.raises(AuthenticationFailed):
        raftlog.connect(servers=cluster.servers, user="bob", password="two")
    raftlog.connect(servers=cluster.servers, user="bob", password="three").close()


def test_user_without_permission_is_not_told_that_there_is_no_archive(cluster: LocalCluster) -> None:
    cluster.log.allow("bob", "read", "topics")
    refused = commands_of(cluster, "bob", "two")("archive", "status")
    assert (refused.exit_code, "User:bob may not DESCRIBE the cluster" in refused.stderr) == (1, True)
    told = commands_of(cluster, "ann", "one")("archive", "status")
    assert (told.exit_code, "has no archive" in told.stderr) == (0, True)


@pytest.mark.quick_cases("security --login required-alter_security")
@pytest.mark.parametrize(
    ("command", "method"),
    [("acls allow bob read topics", "allow"), ("security --login required", "alter_security")],
)
def test_interrupted_change_warns_that_it_may_have_been_applied(
    cluster: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    command: str,
    method: str,
) -> None:
    monkeypatch.setattr(raftlog.Log, method, Mock(side_effect=KeyboardInterrupt))
    result = commands_of(cluster, "ann", "one")(*command.split(), "--yes")
    assert result.exit_code == 130
    assert "interrupted: the cluster may still carry out" in result.stderr + capfd.readouterr().err


@pytest.mark.slow
def test_connecting_to_the_kafka_port_explains_where_to_find_the_right_address() -> None:
    said = "native ports, which differ from those for Kafka clients"
    with (
        LocalCluster(kafka=True, users={"ann": "one"}) as cluster,
        pytest.raises(ConnectionLost, match=said),
    ):
        raftlog.connect(servers=cluster.kafka_servers, user="ann", password="one", timeout=5)


@pytest.mark.slow
def test_setting_one_super_user_warns_that_the_others_are_dropped(cluster: LocalCluster) -> None:
    ann = commands_of(cluster, "ann", "one")
    ann("security", "--super-user", "ann", "--super-user", "root", "--yes")
    result = ann("security", "--super-user", "ann", "--super-user", "bbo", input="n\n")
    assert "User:root will lose super user status" in result.stderr
    assert "there is no user 'bbo' yet; did you mean 'bob'?" in result.stderr
    assert cluster.log.describe_security().settings.super_users == ("User:ann", "User:root")
