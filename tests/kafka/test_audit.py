"""One broker's audit log records who changed the security rules, in either protocol."""

import logging
from typing import Any

import pytest

from raftlog.config import BrokerConfig
from raftlog.net.rpc_security import (
    AlterAclsRequest,
    AlterQuotaRequest,
    AlterSecurityRequest,
    AlterUserRequest,
)
from raftlog.security.acls import AclFilter, Operation, Resource
from raftlog.security.users import Verifier
from tests.broker.broker_kit import RAW, World
from tests.broker.users_kit import acl
from tests.kafka.kafka_kit import SimClient


def test_changes_are_logged_once_with_their_author(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "raftlog.audit")
    rule = acl(Operation.READ, Resource.TOPIC, "t")
    verifier = Verifier(4096, b"s" * 16, b"k" * 32, b"v" * 32)
    changes: list[Any] = [
        AlterQuotaRequest("ann", "", {"producer_byte_rate": 5.0}),
        AlterSecurityRequest({"super_users": ["User:root"]}),
        AlterUserRequest("ann", {"SCRAM-SHA-256": verifier}),
        AlterAclsRequest((rule,)),
        AlterAclsRequest((), (AclFilter(),), allow_everything=True),
        AlterUserRequest("ann", {}),
    ]
    with World(3, config=BrokerConfig(kafka_port=9092)) as world:
        world.loop.run_for(1.0)
        leader = world.metadata_leader()
        connection = world.dial(leader)
        for change in changes:
            world.call(connection, change)
        whom = {"entity": [{"entity_type": "user", "entity_name": "bob"}]}
        limit = {"key": "consumer_byte_rate", "value": 7.0, "remove": False}
        client = SimClient(world.cluster, RAW)
        asked = client.ask((leader + 1) % 3, "alter_client_quotas", 1, entries=[whom | {"ops": [limit]}])
        world.cluster.run(asked, node=RAW)
    lines = [each.getMessage().partition(" has changed ") for each in caplog.records]
    assert [what for _, _, what in lines] == [
        "the quota of user 'ann' and each client id: producer_byte_rate=5.0",
        "the settings super_users=['User:root']",
        "the password of user 'ann'",
        "ACLs: added 'allow ann read topic t'",
        "ACLs: removed 'allow ann read topic t'",
        "the password of user 'ann', which is removed",
        "the quota of user 'bob': consumer_byte_rate=7.0",
    ]
    assert {who for who, _, _ in lines[:-1]} == {f"User:raftlog from {RAW}"}
    assert lines[-1][0] == f"User:ANONYMOUS from {RAW}"
