"""Tests a user who is removed and then recreated under the same name."""

import msgspec
import pytest

from raftlog import aio
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import AuthenticationFailed, ConnectionLost, PermissionDenied
from raftlog.security.credentials import Credentials
from tests.client.transaction_kit import OTHER, TOPIC, TransactionWorld


def log_in(world: TransactionWorld, password: str) -> aio.Log:
    cluster = world.cluster
    bootstrap = msgspec.structs.replace(
        cluster.bootstrap, secret=b"", _credentials=Credentials("ann", password)
    )
    return aio.Log(bootstrap, lambda _: ClusterClient(cluster.runtime("app", "app"), bootstrap, password))


@pytest.mark.slow
@pytest.mark.parametrize("password", ["second", "first"])
def test_connections_of_a_removed_user_never_get_the_new_users_permissions(password: str) -> None:
    with TransactionWorld(brokers=1) as world:

        async def work() -> None:
            async with world.log() as admin, log_in(world, "first") as former:
                await admin.add_user("ann", "first")
                await admin.allow("ann", "describe", "topic", TOPIC)
                await former.describe_topic(TOPIC)
                (connection,) = former._cluster.connections.open_connections()
                await admin.remove_user("ann")
                await admin.add_user("ann", password, keep_acls=True)
                await admin.allow("ann", "all", "topic", OTHER)
                assert connection.closed
                if password != "first":
                    with pytest.raises((AuthenticationFailed, ConnectionLost)):
                        await former.describe_topic(OTHER)

        world.run(work())


def test_acls_and_quotas_belong_to_the_user_name() -> None:
    with TransactionWorld(brokers=1) as world:

        async def work() -> None:
            async with world.log() as admin:
                await admin.add_user("ann", "first")
                await admin.allow("ann", "describe", "topic", TOPIC)
                await admin.set_quota({"producer_byte_rate": 1_000}, user="ann")
                before = await admin.describe_security()
                await admin.remove_user("ann")
                await admin.add_user("ann", "second", keep_acls=True)
                after = await admin.describe_security()
                assert (after.acls, after.quotas) == (before.acls, before.quotas)
                async with log_in(world, "second") as log:
                    await log.describe_topic(TOPIC)
                    with pytest.raises(PermissionDenied):
                        await log.describe_topic(OTHER)

        world.run(work())
