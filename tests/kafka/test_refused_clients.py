"""Unmodified Kafka clients with partial permissions report what was denied, and continue with the rest."""

import asyncio
import uuid
from collections.abc import Callable, Iterator
from typing import Any

import confluent_kafka
import kafka
import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from aiokafka import errors as aiokafka_errors
from confluent_kafka import KafkaError
from kafka import errors as kafka_errors
from waiting import PATIENCE_S

from raftlog.security.acls import Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import ANONYMOUS
from raftlog.testing import LocalCluster
from tests.kafka.acl_kit import set_acls

OPEN, SECRET, GROUP = "open", "secret", "billing"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        for topic in (OPEN, SECRET):
            cluster.log.create_topic(topic)
            with cluster.log.producer() as producer:
                producer.send(topic, b"before").result()
        yield cluster


def allow(
    operation: Operation, resource: Resource, name: str, permission: Permission = Permission.ALLOW
) -> Acl:
    return Acl(resource, name, Pattern.LITERAL, ANONYMOUS, "*", operation, permission)


READ_OPEN = allow(Operation.READ, Resource.TOPIC, OPEN)
WRITE_OPEN = allow(Operation.WRITE, Resource.TOPIC, OPEN)
READ_GROUP = allow(Operation.READ, Resource.GROUP, GROUP)
SEE_GROUP = allow(Operation.DESCRIBE, Resource.GROUP, GROUP)
SEE_SECRET = allow(Operation.DESCRIBE, Resource.TOPIC, SECRET)
DENIED = [
    allow(Operation.ALL, Resource.TOPIC, SECRET),
    allow(Operation.READ, Resource.TOPIC, SECRET, Permission.DENY),
    allow(Operation.WRITE, Resource.TOPIC, SECRET, Permission.DENY),
]
"""ACLs that allow the user everything on the secret topic except reading and writing."""


def is_refusal(text: str) -> bool:
    """Return whether an error message, in any client's spelling, reports an authorization failure."""
    return "authorizationfailed" in text.replace("_", "").replace(" ", "").lower()


# -- write ---------------------------------------------------------------------------------------------------


def write_confluent(servers: str) -> list[str]:
    """Write one record to the secret topic and one to the open topic, and return both outcomes."""
    producer = confluent_kafka.Producer({"bootstrap.servers": servers, "enable.idempotence": True})
    results = {}

    def delivered(error: KafkaError | None, message: Any) -> None:
        results[message.topic()] = "written" if error is None else f"{error.name()} {message.topic()}"

    for topic in (SECRET, OPEN):
        producer.produce(topic, b"written", on_delivery=delivered)
    assert producer.flush(PATIENCE_S) == 0
    return [results[SECRET], results[OPEN]]


def write_kafka_python(servers: str) -> list[str]:
    # Turn off idempotence, because kafka-python's idempotent producer cannot send after a denied write.
    producer = kafka.KafkaProducer(bootstrap_servers=servers, enable_idempotence=False)
    results = []
    for topic in (SECRET, OPEN):
        try:
            producer.send(topic, b"written").get(PATIENCE_S)
            results.append("written")
        except kafka_errors.TopicAuthorizationFailedError as error:
            results.append(repr(error))
    producer.close()
    return results


def write_aiokafka(servers: str) -> list[str]:
    async def write() -> list[str]:
        results = []
        async with AIOKafkaProducer(bootstrap_servers=servers) as producer:
            for topic in (SECRET, OPEN):
                try:
                    await producer.send_and_wait(topic, b"written")
                    results.append("written")
                except aiokafka_errors.TopicAuthorizationFailedError as error:
                    results.append(repr(error))
        return results

    return asyncio.run(write())


@pytest.mark.slow_cases("write_confluent-unseen", "write_kafka_python-unseen", "write_kafka_python-denied")
@pytest.mark.parametrize("secret", [[], [SEE_SECRET], DENIED], ids=["unseen", "seen", "denied"])
@pytest.mark.parametrize("write", [write_confluent, write_kafka_python, write_aiokafka])
def test_producers_report_denied_operations(
    cluster: LocalCluster, write: Callable[[str], list[str]], secret: list[Acl]
) -> None:
    set_acls(cluster, WRITE_OPEN, *secret)
    refused, written = write(cluster.kafka_servers)
    assert written == "written"
    assert SECRET in refused
    assert is_refusal(refused)


# -- read ----------------------------------------------------------------------------------------------------


def read_confluent(servers: str, group: str) -> tuple[str, str]:
    """Subscribe to both topics, and return the error for the secret one and the name of the one that was
    read.
    """
    options = {"bootstrap.servers": servers, "group.id": group, "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer({**options, "auto.offset.reset": "earliest"})
    consumer.subscribe([SECRET, OPEN])
    refused = read = ""
    while not (refused and read):
        message = consumer.poll(PATIENCE_S)
        if message.error() is None:
            read = message.topic()
        else:
            refused = f"{message.error().name()} {message.topic()}"
    consumer.close()
    return refused, read


def read_kafka_python(servers: str, group: str) -> tuple[str, str]:
    options = {"bootstrap_servers": servers, "group_id": group, "enable_auto_commit": False}
    consumer = kafka.KafkaConsumer(SECRET, OPEN, **options, auto_offset_reset="earliest")
    refused = read = ""
    while not (refused and read):
        try:
            for partition in consumer.poll(1000):
                read = partition.topic
        except kafka_errors.TopicAuthorizationFailedError as error:
            refused = repr(error)
    consumer.close()
    return refused, read


def read_aiokafka(servers: str, group: str) -> tuple[str, str]:
    async def read() -> tuple[str, str]:
        options = {"bootstrap_servers": servers, "group_id": group, "enable_auto_commit": False}
        refused = read = ""
        async with AIOKafkaConsumer(SECRET, OPEN, **options, auto_offset_reset="earliest") as consumer:
            while not (refused and read):
                try:
                    read = (await consumer.getone()).topic
                except aiokafka_errors.TopicAuthorizationFailedError as error:
                    refused = repr(error)
        return refused, read

    return asyncio.run(read())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "secret"),
    [
        (read_confluent, []),
        (read_confluent, DENIED),
        (read_kafka_python, [SEE_SECRET]),
        (read_kafka_python, DENIED),
        (read_aiokafka, [SEE_SECRET]),
        (read_aiokafka, DENIED),
    ],
)
def test_consumers_report_denied_operations(
    cluster: LocalCluster, read: Callable[[str, str], tuple[str, str]], secret: list[Acl]
) -> None:
    set_acls(cluster, READ_OPEN, READ_GROUP, *secret)
    refused, topic = read(cluster.kafka_servers, GROUP)
    assert topic == OPEN
    assert SECRET in refused
    assert is_refusal(refused)


# -- transactions --------------------------------------------------------------------------------------------


def copy(servers: str, name: str) -> None:
    """Copy a record in a transaction."""
    producer = confluent_kafka.Producer({"bootstrap.servers": servers, "transactional.id": name})
    producer.init_transactions(PATIENCE_S)
    options = {"bootstrap.servers": servers, "group.id": GROUP, "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer({**options, "auto.offset.reset": "earliest"})
    consumer.subscribe([OPEN])
    message = consumer.poll(PATIENCE_S)
    producer.begin_transaction()
    try:
        if message.error() is not None:
            raise confluent_kafka.KafkaException(message.error())
        producer.produce(SECRET, message.value())
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), PATIENCE_S)
        producer.commit_transaction(PATIENCE_S)
    except confluent_kafka.KafkaException:
        producer.abort_transaction(PATIENCE_S)
        raise
    finally:
        consumer.close()


def test_transactional_producers_report_denied_operations(cluster: LocalCluster) -> None:
    name = allow(Operation.WRITE, Resource.TRANSACTIONAL_ID, "copy")
    write = allow(Operation.WRITE, Resource.TOPIC, SECRET)
    needed = {name, write, READ_GROUP, READ_OPEN}
    for missing in (name, write, READ_GROUP):
        set_acls(cluster, SEE_SECRET, SEE_GROUP, *(needed - {missing}))
        with pytest.raises(confluent_kafka.KafkaException):
            copy(cluster.kafka_servers, "copy")
    set_acls(cluster, *needed)
    copy(cluster.kafka_servers, "copy")


# -- groups --------------------------------------------------------------------------------------------------


def join_confluent(servers: str, group: str, protocol: str = "classic") -> None:
    options = {"bootstrap.servers": servers, "group.id": group, "group.protocol": protocol}
    consumer = confluent_kafka.Consumer({**options, "auto.offset.reset": "earliest"})
    consumer.subscribe([OPEN])
    try:
        message = consumer.poll(PATIENCE_S)
        if message.error() is not None:
            assert is_refusal(repr(message.error()))
            raise PermissionError(message.error().str())
    finally:
        consumer.close()


def join_with_next_protocol(servers: str, group: str) -> None:
    join_confluent(servers, group, "consumer")


def join_kafka_python(servers: str, group: str) -> None:
    consumer = kafka.KafkaConsumer(
        OPEN, bootstrap_servers=servers, group_id=group, auto_offset_reset="earliest"
    )
    try:
        next(consumer)
    except kafka_errors.GroupAuthorizationFailedError as error:
        raise PermissionError(str(error)) from error
    finally:
        consumer.close()


def join_aiokafka(servers: str, group: str) -> None:
    async def join() -> None:
        consumer = AIOKafkaConsumer(
            OPEN, bootstrap_servers=servers, group_id=group, auto_offset_reset="earliest"
        )
        try:
            await consumer.start()
            await consumer.getone()
        except aiokafka_errors.GroupAuthorizationFailedError as error:
            raise PermissionError(str(error)) from error
        finally:
            await consumer.stop()

    asyncio.run(join())


@pytest.mark.slow
@pytest.mark.parametrize("join", [join_confluent, join_with_next_protocol, join_kafka_python, join_aiokafka])
def test_group_members_report_denied_operations(
    cluster: LocalCluster, join: Callable[[str, str], None]
) -> None:
    group = f"g-{uuid.uuid4().hex}"
    permission = allow(Operation.READ, Resource.GROUP, group)
    set_acls(cluster, READ_OPEN, READ_GROUP)
    with pytest.raises(PermissionError):
        join(cluster.kafka_servers, group)
    set_acls(cluster, READ_OPEN, permission, allow(Operation.READ, Resource.GROUP, group, Permission.DENY))
    with pytest.raises(PermissionError):
        join(cluster.kafka_servers, group)
    set_acls(cluster, READ_OPEN, permission)
    join(cluster.kafka_servers, group)


# -- users ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_permissions_apply_to_logged_in_users() -> None:
    """Two ordinary users with different ACLs and a super user each try to write to one topic."""
    passwords = {name: f"password of {name}" for name in ("ann", "bob", "root")}
    with LocalCluster(kafka=True, users=passwords, super_users=["root"]) as cluster:
        cluster.log.create_topic(OPEN)
        cluster.log.allow("ann", "write", "topic", OPEN)
        cluster.log.allow("bob", "describe", "topic", OPEN)
        results = {}
        for name, password in passwords.items():
            producer = kafka.KafkaProducer(
                bootstrap_servers=cluster.kafka_servers,
                security_protocol="SASL_PLAINTEXT",
                sasl_mechanism="SCRAM-SHA-256",
                sasl_plain_username=name,
                sasl_plain_password=password,
                enable_idempotence=False,
            )
            try:
                producer.send(OPEN, b"written").get(PATIENCE_S)
                results[name] = "written"
            except kafka_errors.TopicAuthorizationFailedError:
                results[name] = "refused"
            producer.close()
        assert results == {"ann": "written", "bob": "refused", "root": "written"}
