"""Tests ``raftlog users``, ``acls``, ``quotas`` and ``security`` against real brokers."""

import json
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from raftlog import Log
from raftlog.client.admin.security import SecurityDescription, find_consequences
from raftlog.security.acl_syntax import parse_acls
from raftlog.security.acls import Permission
from raftlog.security.settings import SecurityConfig
from raftlog.security.users import Client
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.cli_kit import completed, session_of

Run = Callable[..., Any]


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


def refused(result: Any) -> str:
    assert result.exit_code == 1, result.output
    return str(result.stderr)


@pytest.fixture(autouse=True)
def _without_rules(cluster: LocalCluster) -> Iterator[None]:
    """Remove all ACLs, users and quotas after each test, so that the next one has full access."""
    yield
    log = cluster.log
    found = log.describe_security()
    log.remove_acls(found.acls, allow_everything=True)
    for user in found.users:
        log.remove_user(user)
    for quota in found.quotas:
        log.set_quota(dict.fromkeys(quota.limits), user=quota.user, client_id=quota.client_id)


@pytest.mark.slow
def test_users(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "ann" in ok(run("users", "add", "ann", input="secret\n"))
    assert "`raftlog users passwd`" in refused(run("users", "add", "ann", input="secret\n"))
    assert "new password" in ok(run("users", "passwd", "ann", input="other\n"))
    monkeypatch.setenv("RAFTLOG_NEW_PASSWORD", "from outside")
    ok(run("users", "add", "bob"))
    ok(run("acls", "allow", "ann", "read,write", "topics", "--yes"))
    assert ok(run("users", "list", "--quiet")).split() == ["ann", "bob"]
    assert [line.split() for line in ok(run("users", "list")).splitlines()[1:]] == [
        ["ann", "2"],
        ["bob", "0"],
    ]
    assert json.loads(ok(run("users", "list", "--json")))[0] == {
        "name": "ann",
        "acls": 2,
        "super_user": False,
    }
    assert run("users", "remove", "ann", input="n\n").exit_code == 1
    assert "raftlog acls remove ann" in run("users", "remove", "ann", input="y\n").stderr
    assert "`raftlog users list`" in refused(run("users", "remove", "ann"))


def test_password_is_not_accepted_as_an_argument_and_never_echoed(run: Run) -> None:
    for command in ("add", "passwd"):
        text = refused(run("users", command, "ann", "secret"))
        assert "do not pass the password as an argument" in text
        assert "secret" not in text
        usage = next(line for line in ok(run("users", command, "--help")).splitlines() if "Usage" in line)
        assert usage.split()[-2:] == ["[OPTIONS]", "{USER}"]
    assert "no password" in refused(run("users", "add", "ann", input=""))
    assert "not encoded in UTF-8" in refused(run("users", "add", "ann", input="pässword\n".encode("latin-1")))
    assert "the user's name is 'ann'" in refused(run("users", "add", "User:ann", input="secret\n"))


def test_adding_the_first_acl_and_removing_the_last_need_confirmation(
    run: Run, cluster: LocalCluster
) -> None:
    assert "all users have full access" in run("acls", "list").stderr
    result = run("acls", "allow", "ann", "read", "topics", input="n\n")
    assert result.exit_code == 1
    assert "the first ACL" in result.stderr
    assert cluster.log.describe_security().acls == []
    ok(run("acls", "allow", "ann", "read", "topics", input="y\n"))
    ok(run("acls", "allow", "ann", "read", "groups"))
    ok(run("acls", "remove", "ann", "read", "groups", input="y\n"))
    assert "raftlog acls remove --all" in refused(run("acls", "remove", "ann", "--yes"))
    assert "all users may do everything?" in run("acls", "remove", "--all", input="n\n").stderr
    assert len(cluster.log.describe_security().acls) == 1

    assert "raftlog users add --keep-acls ann" in refused(run("users", "add", "ann", input="a password\n"))
    ok(run("users", "add", "--keep-acls", "ann", input="a password\n"))


def test_listed_acl_lines_can_recreate_and_remove_the_same_acls(run: Run, cluster: LocalCluster) -> None:
    lines = [
        "allow ann read topic orders",
        "allow ann read topic logs- --prefix",
        "allow everybody describe topics",
        "deny bob all cluster --from 10.0.0.7",
    ]
    for line in lines:
        assert ok(run("acls", *shlex.split(line), "--yes")) == f"{line}\n"
    assert sorted(ok(run("acls", "list")).splitlines()) == sorted(lines)
    assert ok(run("acls", "list", "bob")) == f"{lines[3]}\n"
    assert json.loads(ok(run("acls", "list", "bob", "--json"))) == [
        {
            "permission": "deny",
            "principal": "User:bob",
            "operation": "all",
            "resource": "cluster",
            "name": "kafka-cluster",
            "prefix": False,
            "host": "10.0.0.7",
        }
    ]
    assert "there is no ACL that matches 'ann write'" in refused(run("acls", "remove", "ann", "write"))
    for line in lines[:3]:
        ok(run("acls", "remove", *shlex.split(line), "--yes"))
    assert "or --all" in refused(run("acls", "remove"))
    assert ok(run("acls", "remove", "--all", "--yes")) == "removed 1\n"
    assert ok(run("acls", "list")) == ""


@pytest.mark.slow
def test_mistyped_arguments_are_reported(run: Run, cluster: LocalCluster) -> None:
    ok(run("topics", "create", "flights"))
    ok(run("users", "add", "annabel", input="secret\n"))
    result = run("acls", "allow", "anabel", "read", "topic", "flihgts", "--yes")
    assert "no user 'anabel' yet; did you mean 'annabel'?" in result.stderr
    assert "no topic 'flihgts' yet; did you mean 'flights'?" in result.stderr
    assert "did you mean 'read'" in refused(run("acls", "allow", "ann", "raed", "topics"))


def test_acls_check_shows_the_deciding_rule(run: Run, cluster: LocalCluster) -> None:
    question = "acls", "check", "ann", "read", "topic", "orders"
    assert ok(run(*question)).startswith("yes: there are no ACLs")
    ok(run("acls", "allow", "ann", "read", "topics", "--yes"))
    assert ok(run(*question)) == "yes: allow ann read topics\n"
    ok(run("acls", "deny", "everybody", "read", "topic", "ord", "--prefix", "--from", "10.0.0.7"))
    assert ok(run(*question)) == "yes: allow ann read topics\n"
    result = run(*question, "--from", "10.0.0.7")
    assert (result.exit_code, result.stdout) == (
        1,
        "no: deny everybody read topic ord --prefix --from 10.0.0.7\n",
    )
    result = run("acls", "check", "ann", "read,write", "topic", "orders", "--json")
    assert result.exit_code == 1
    assert [each["allowed"] for each in json.loads(result.stdout)] == [True, False]
    assert run("acls", "check", "bob", "read", "topic", "orders").stdout == "no: no ACL allows it\n"
    ok(run("security", "--super-user", "bob"))
    assert ok(run("acls", "check", "bob", "read", "topic", "orders")).startswith("yes: super users")
    ok(run("security", "--reset", "super_users"))


def test_quotas(run: Run) -> None:
    assert "no quotas" in run("quotas", "list").stderr
    ok(run("quotas", "set", "producer_byte_rate=10M", "consumer_byte_rate=500k", "--user", "ann"))
    ok(run("quotas", "set", "producer_byte_rate=1e6", "--each-user", "--client-id", "app"))
    rows = [line.split() for line in ok(run("quotas", "list")).splitlines()[1:]]
    assert rows == [["(each)", "app", "1MB"], ["ann", "10MB", "500kB"]]
    ok(run("quotas", "remove", "producer_byte_rate", "--user", "ann"))
    found = json.loads(ok(run("quotas", "list", "--json")))
    assert {"user": "ann", "client_id": None, "limits": {"consumer_byte_rate": 500_000.0}} in found
    ok(run("quotas", "remove", "--user", "ann"))
    assert "no such quota" in refused(run("quotas", "remove", "--user", "ann"))
    assert "did you mean 'producer_byte_rate'" in refused(
        run("quotas", "set", "producer_rate=1", "--user", "ann")
    )
    assert "is not a valid size" in refused(run("quotas", "set", "producer_byte_rate=much", "--user", "ann"))
    assert "whose quota" in refused(run("quotas", "set", "producer_byte_rate=1"))


def test_settings(run: Run) -> None:
    assert json.loads(ok(run("security", "--super-user", "root", "--json")))["super_users"] == ["User:root"]
    ok(run("security", "--config", "super.users=User:root;User:ann"))
    (row,) = [line for line in ok(run("security")).splitlines() if line.startswith("super_users")]
    assert row.split() == ["super_users", "User:root,", "User:ann"]
    ok(run("security", "--reset", "super_users"))
    assert "tls='always'" in refused(run("security", "--tls", "always"))
    result = run("security", "--login", "required", input="n\n")
    assert "there are no users yet" in result.stderr
    assert json.loads(ok(run("security", "--json")))["login"] == "optional"


def test_oauth_setting_without_its_counterpart_warns(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    missing = "oauth_audience is not set: only tokens that name no audience are accepted"
    assert "oauth_keys" in ok(run("security", "--config", "oauth_keys=/keys.json"))
    assert missing in caplog.text
    assert f"warning: {missing}" in run("security").stderr
    caplog.clear()
    ok(run("security", "--config", "oauth_audience=raftlog"))
    assert not caplog.text
    assert run("security").stderr == ""
    ok(run("security", "--reset", "oauth_keys"))
    assert "oauth_keys is not" in caplog.text
    ok(run("security", "--reset", "oauth_audience"))


def test_changes_that_lock_out_their_author_are_detected() -> None:
    ann, nobody = Client("User:ann", "10.0.0.1"), Client("User:ANONYMOUS", "10.0.0.1")
    rule, root = (
        parse_acls(Permission.ALLOW, "ann", "alter", "cluster"),
        SecurityConfig(super_users=["User:ann"]),
    )

    def consequences(me: Client, before: Any, after: Any, then: SecurityConfig = root) -> str:
        return " ".join(
            find_consequences(SecurityDescription(root, ["ann"], before, [], me), acls=after, settings=then)
        )

    assert "locks you out" not in consequences(ann, [], rule)
    other = parse_acls(Permission.ALLOW, "bob", "read", "topics")
    assert "User:ann cannot undo it" in consequences(ann, [], other, SecurityConfig())
    assert "User:ann cannot undo it" not in consequences(ann, [], rule, SecurityConfig())
    assert consequences(nobody, [], [], SecurityConfig(login="required", super_users=["User:ann"]))
    assert not consequences(ann, [], [], SecurityConfig(login="required"))
    trusted = Client("User:raftlog", "10.0.0.1", is_trusted=True)
    assert "locks you out" not in consequences(trusted, [], other, SecurityConfig(login="required"))


def test_arguments_are_tab_completed(cluster: LocalCluster) -> None:
    for user in ("ann", "anton", "bob"):
        cluster.log.add_user(user, "secret")
    cluster.log.create_topic("invoices", exist_ok=True)
    session = session_of(lambda name: Log(cluster.bootstrap))
    assert completed("raftlog users remove an", session) == ["ann", "anton"]
    assert completed("raftlog acls allow b", session) == ["bob"]
    assert completed("raftlog acls allow bob re", session) == ["read"]
    assert completed("raftlog acls allow bob read top", session) == ["topic", "topics"]
    assert completed("raftlog acls allow bob read topic inv", session) == ["invoices"]
    assert completed("raftlog quotas set prod", session) == ["producer_byte_rate"]


def test_the_ca_command_prints_the_authority_and_issues_user_certificates(
    cluster: LocalCluster, run: Run
) -> None:
    assert ok(run("ca")) == Path(cluster.ca_file).read_text()
    issued = ok(run("ca", "--user", "ann")).encode()
    assert x509.load_pem_x509_certificate(issued).subject.rfc4514_string() == "CN=ann"
    assert b"PRIVATE KEY" in issued
    assert "1 to 64 characters" in refused(run("ca", "--user", ""))


def test_start_can_require_tls(cluster: LocalCluster, run: Run) -> None:
    assert "--tls must be 'auto', got yes" in refused(run("start", "--tls", "yes"))
    ok(run("start", "--tls", "auto"))
    assert cluster.log.describe_security().settings.tls == "required"
    cluster.log.alter_security({"tls": None})
