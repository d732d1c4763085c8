"""Neither removing the last ACL nor reusing a user's name grants anything unasked."""

import pytest

from raftlog.errors import ConfigError
from raftlog.testing import LocalCluster

PASSWORD = "a password for a test"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def log(cluster):
    yield cluster.log
    cluster.log.remove_acls(cluster.log.describe_security().acls, allow_everything=True)
    assert not cluster.log.describe_security().acls


def test_the_last_acl_stays_until_there_is_another(log):
    log.allow("ann", ["read", "write"], "topic", "orders")
    granted = log.describe_security().acls
    with pytest.raises(ConfigError, match="cannot remove the last ACL"):
        log.remove_acls(granted)
    assert log.describe_security().acls == granted

    log.allow("bob", "read", "topic", "orders")
    log.remove_acls(granted)
    assert [acl.principal for acl in log.describe_security().acls] == ["User:bob"]


def test_a_new_user_inherits_acls_only_on_request(log):
    log.allow("ann", "read", "topic", "orders")
    log.allow("bob", "read", "topic", "orders")
    log.deny("eve", "read", "topic", "orders")
    for name in ("ann", "bob"):
        with pytest.raises(ConfigError, match=f"'{name}', who would inherit"):
            log.add_user(name, PASSWORD)
    assert not log.describe_security().users

    log.add_user("ann", PASSWORD, keep_acls=True)
    log.set_password("ann", PASSWORD * 2)
    log.remove_acls([acl for acl in log.describe_security().acls if acl.principal == "User:bob"])
    log.add_user("bob", PASSWORD)
    log.add_user("eve", PASSWORD)
    assert sorted(log.describe_security().users) == ["ann", "bob", "eve"]


def test_a_new_user_is_a_super_user_only_on_request(log):
    log.add_user("root", PASSWORD)
    log.alter_security({"super_users": ["User:root", "User:admin"]})
    log.set_password("root", PASSWORD * 2)
    log.remove_user("root")
    for name in ("root", "admin"):
        with pytest.raises(ConfigError, match=f"'{name}', who would inherit full access"):
            log.add_user(name, PASSWORD)

    log.add_user("admin", PASSWORD, keep_acls=True)
    log.alter_security({"super_users": ["User:admin"]})
    log.add_user("root", PASSWORD)
    security = log.describe_security()
    assert {"root", "admin"} <= set(security.users)
    assert security.settings.super_users == ("User:admin",)

    for name in ("root", "admin"):
        log.remove_user(name)
    log.alter_security({"super_users": None})
