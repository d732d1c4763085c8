"""Checks the permission table against a real Apache Kafka broker, in all versions of the requests."""

import socket
import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from waiting import until

from raftlog.kafka.apis import APIS
from raftlog.security.acls import CLUSTER_NAME, Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import ANONYMOUS
from tests.kafka.acl_kit import acl, denial
from tests.kafka.kafka_kit import Client, is_refused
from tests.kafka.kafka_programs import Programs, kafka_settings
from tests.kafka.permission_table import GROUP, TOPIC, TRANSACTION, values_of
from tools.reference.permission_needs import NEEDS

pytestmark = pytest.mark.slow

KAFKA, CLIENT = "127.0.0.1", "127.0.0.2"
"""Kafka's broker is also User:ANONYMOUS, so it and the client use different addresses with separate ACLs."""
FOR_BROKERS = {"add_partitions_to_txn": 3}
"""For requests whose newer versions are only for brokers, the last version that clients may send."""


class ClientFrom(Client):
    """A client that connects from a given source address."""

    def __init__(self, server: str, address: str) -> None:
        host, port = server.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), 60, source_address=(address, 0))


@pytest.fixture
def kafka(tmp_path: Path) -> Iterator[Administrator]:
    """Start an Apache Kafka broker with an authorizer, and provide its Administrator."""
    programs, settings = Programs(tmp_path), kafka_settings(tmp_path)
    settings |= {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "allow.everyone.if.no.acl.found": "true",
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "share.coordinator.state.topic.replication.factor": 1,
        "share.coordinator.state.topic.min.isr": 1,
    }
    file = programs.write("kafka", settings)
    with programs.start("kafka.tools.StorageTool", "format", "-t", "A" * 22, "-c", file) as formatting:
        assert formatting.wait() == 0
    with programs.start("kafka.Kafka", file):
        administrator = Administrator(str(settings["advertised.listeners"]).removeprefix("PLAINTEXT://"))
        with administrator.client:
            yield administrator


class Administrator:
    """Creates the resources that the sample requests refer to, and changes ACLs."""

    def __init__(self, server: str) -> None:
        self.server = server
        until("Kafka listens", self._connect)
        everything = [
            Acl(each, "*", Pattern.LITERAL, ANONYMOUS, KAFKA, Operation.ALL, Permission.ALLOW)
            for each in (Resource.TOPIC, Resource.GROUP, Resource.TRANSACTIONAL_ID)
        ]
        cluster = Resource.CLUSTER, CLUSTER_NAME, Pattern.LITERAL
        everything.append(Acl(*cluster, ANONYMOUS, KAFKA, Operation.ALL, Permission.ALLOW))
        until("ACLs can be created", lambda: self._create(everything, KAFKA))
        ask = self.client.ask
        topic = {"name": TOPIC, "num_partitions": 1, "replication_factor": 1}
        created = ask("create_topics", 5, topics=[topic], timeout=timedelta(seconds=60))
        self.topic_id: uuid.UUID = ask("metadata", 12, topics=[{"name": TOPIC}]).topics[0].topic_id
        assert not created.topics[0].error_code
        for kind, name in enumerate((GROUP, TRANSACTION)):
            until(
                "there are coordinators",
                lambda of=(kind, name): not ask("find_coordinator", 2, key=of[1], key_type=of[0]).error_code,
            )
        offsets = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
        member = {"group_id": GROUP, "generation_id_or_member_epoch": -1, "member_id": ""}

        def commit() -> bool:
            (row,) = ask("offset_commit", 8, **member, topics=offsets).topics
            return not row.partitions[0].error_code

        until("the group exists", commit)
        producer = {"transactional_id": TRANSACTION, "transaction_timeout": timedelta(minutes=1)}
        producer |= {"producer_id": -1, "producer_epoch": -1}
        until("the client gets a producer id", lambda: not ask("init_producer_id", 3, **producer).error_code)

    def _connect(self) -> bool:
        with suppress(OSError):
            # Probe the port from a different IP address. If the port is not open yet, a socket with the
            # server's address could get it as its source port and connect to itself.
            ClientFrom(self.server, CLIENT).close()
            self.client = ClientFrom(self.server, KAFKA)
            return True
        return False

    def _create(self, acls: list[Acl], host: str) -> bool:
        rows = [
            {
                "resource_type": each.resource,
                "resource_name": each.name,
                "resource_pattern_type": each.pattern,
                "principal": each.principal,
                "host": host,
                "operation": each.operation,
                "permission_type": each.permission,
            }
            for each in acls
        ]
        return not any(each.error_code for each in self.client.ask("create_acls", 3, creations=rows).results)

    def set_acls(self, acls: list[Acl]) -> None:
        """Replace all of the client's ACLs, and wait until they have taken effect."""
        wanted = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
        wanted["host_filter"] = CLIENT

        def count() -> int:
            return sum(len(each.acls) for each in self.client.ask("describe_acls", 3, **wanted).resources)

        self.client.ask("delete_acls", 3, filters=[wanted])
        until("the former ACLs are gone", lambda: not count())
        assert self._create(acls, CLIENT)
        until("the ACLs are in effect", lambda: count() == len(acls))


def test_apache_kafka_rejects_the_same_requests(kafka: Administrator) -> None:
    served = {each.api_key: each for each in kafka.client.ask("api_versions", 2).api_keys}
    wrong = []
    for key, api in APIS.items():
        needs = NEEDS[api.name]
        allowed = [acl(need) for need in needs]
        last = min(api.highest, served[key].max_version, FOR_BROKERS.get(api.name, 99))
        for need in needs:
            for acls in (
                allowed,
                [each for each in allowed if each != acl(need)],
                [*allowed, denial(need)],
            ):
                kafka.set_acls(acls)
                with ClientFrom(kafka.server, CLIENT) as client:
                    for version in range(max(api.lowest, served[key].min_version), last + 1):
                        values = values_of(api, version, kafka.topic_id)
                        if is_refused(client.ask(api.name, version, **values), need) != (acls != allowed):
                            wrong.append((api.name, version, acls))
    assert not wrong
