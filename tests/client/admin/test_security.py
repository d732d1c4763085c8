"""Tests for changing users, ACLs and quotas through the blocking and the asyncio API."""

import asyncio
from collections.abc import Iterator

import pytest

from raftlog import aio
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.errors import ConfigError, UnknownUser, UserExists
from raftlog.security.acl_syntax import describe_acl
from raftlog.testing import LocalCluster
from tests.broker.broker_kit import TIMEOUT_S, World


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster


@pytest.mark.slow
def test_users_acls_and_quotas_can_be_changed(cluster: LocalCluster) -> None:
    log = cluster.log
    log.add_user("ann", "secret")
    with pytest.raises(UserExists, match="set_password"):
        log.add_user("ann", "secret")
    log.set_password("ann", "other")
    with pytest.raises(UnknownUser):
        log.set_password("bob", "secret")
    log.allow("ann", "read", "topic", "orders")
    log.deny("ann", ["read", "write"], "topic", "logs-", prefix=True, host="10.0.0.7")
    assert log.set_quota({"producer_byte_rate": 1_000_000}, user="ann") == {"producer_byte_rate": 1e6}
    assert log.alter_security({"super.users": ["User:root"]}).super_users == ("User:root",)
    found = log.describe_security()
    assert found.users == ["ann"]
    assert [describe_acl(acl) for acl in found.acls] == [
        "allow ann read topic orders",
        "deny ann read topic logs- --prefix --from 10.0.0.7",
        "deny ann write topic logs- --prefix --from 10.0.0.7",
    ]
    assert [(each.user, each.client_id) for each in found.quotas] == [("ann", None)]
    assert found.settings.super_users == ("User:root",)
    assert found.me.is_trusted

    async def undo() -> None:
        async with aio.Log(log.bootstrap) as other:
            await other.remove_acls(found.acls, allow_everything=True)
            await other.remove_acls(found.acls, allow_everything=True)
            await other.set_quota({"producer_byte_rate": None}, user="ann")
            await other.alter_security({"super_users": None})
            await other.remove_user("ann")
            with pytest.raises(UnknownUser):
                await other.remove_user("ann")
            await other.add_user("eve", "secret")
            await other.set_password("eve", "other")
            await other.allow("eve", "read", "topics")
            await other.deny("eve", "read", "groups")
            shown = await other.describe_security()
            assert (shown.users, len(shown.acls), shown.quotas) == (["eve"], 2, [])
            assert shown.settings.super_users == ()

    asyncio.run(undo())


def test_invalid_password_is_not_echoed_in_the_error(cluster: LocalCluster) -> None:
    for password in ("", None, b"hidden"):
        with pytest.raises(ConfigError) as caught:
            cluster.log.add_user("tom", password)  # type: ignore[arg-type]
        assert "hidden" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("killed_after_ms", [0, 1, 2, 3, 5, 8])
def test_a_leader_dies_while_a_user_is_added(killed_after_ms: int) -> None:
    """The caller sees success, whether or not the first attempt created the user."""
    with World(seed=killed_after_ms) as world:
        leader = world.metadata_leader()
        client = world.cluster.client("operator")
        admin = AllMethods(client)

        async def change() -> None:
            await admin.describe_security(TIMEOUT_S)  # this makes the client find the leader
            asyncio.get_running_loop().call_later(killed_after_ms / 1000, world.cluster.kill_broker, leader)
            await admin.add_user("ann", "secret", TIMEOUT_S)
            assert (await admin.describe_security(TIMEOUT_S)).users == ["ann"]
            await admin.remove_user("ann", TIMEOUT_S)
            await client.close()

        world.cluster.run(change(), node="operator")
