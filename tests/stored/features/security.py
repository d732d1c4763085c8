"""Users with their passwords, ACLs, quotas and the security settings."""

from __future__ import annotations

import pytest

import raftlog
from tests.stored.fixture import Manifest, send, values

LEVEL = 3
PASSWORD = "the password of ann"


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("ann-open", "ann-closed"):
        log.create_topic(topic)
        send(log, topic, b"for ann")
    log.add_user("ann", "a replaced password")
    log.set_password("ann", PASSWORD)
    log.add_user("removed", PASSWORD)
    log.remove_user("removed")
    log.allow("ann", "read", "topic", "ann-", prefix=True)
    log.deny("ann", "read", "topic", "ann-closed")
    log.set_quota({"producer_byte_rate": 1_000_000}, user="ann")
    log.alter_security({"login": "required"})


def check(log: raftlog.Log, manifest: Manifest) -> None:
    security = log.describe_security()
    assert security.users == ["ann"]
    assert security.settings.login == "required"
    acls = {
        (acl.principal, acl.permission.name, acl.operation.name, acl.pattern.name, acl.name)
        for acl in security.acls
    }
    assert acls == {
        ("User:ann", "ALLOW", "READ", "PREFIXED", "ann-"),
        ("User:ann", "DENY", "READ", "LITERAL", "ann-closed"),
    }
    assert [(each.user, each.limits) for each in security.quotas] == [("ann", {"producer_byte_rate": 1e6})]

    servers = ",".join(f"{host}:{port}" for host, port in log.bootstrap.addresses)
    with raftlog.connect(servers=servers, user="ann", password=PASSWORD) as as_ann:
        assert values(as_ann, "ann-open") == [b"for ann"]
        with pytest.raises(raftlog.errors.PermissionDenied):
            values(as_ann, "ann-closed")
    with pytest.raises(raftlog.errors.AuthenticationFailed):
        raftlog.connect(servers=servers, user="ann", password="a replaced password")
