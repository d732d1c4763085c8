"""Wire-level tests of the transaction requests, in every version."""

import uuid
from collections.abc import Iterator
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest
from kio.schema.errors import ErrorCode
from waiting import until

from raftlog.broker.coordinators.classic_groups import ClassicGroups
from raftlog.errors import Busy
from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import API_KEYS
from raftlog.kafka.transaction_errors import can_recover_from_abort
from raftlog.record.codec import encode_batch
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, ConsumerMember

SECONDS_30 = timedelta(seconds=30)
CLASSIC = {"produce": 11, "txn_offset_commit": 4, "end_txn": 4}
KIP_890 = {"produce": 12, "txn_offset_commit": 5, "end_txn": 5}


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        yield cluster


@pytest.fixture
def topic(cluster: LocalCluster) -> str:
    """Create a topic with two partitions. The tests also use its name as the group id and transactional
    id.
    """
    name = f"t-{uuid.uuid4().hex}"
    cluster.log.create_topic(name, partitions=2)
    return name


@pytest.fixture
def producer(cluster: LocalCluster, topic: str) -> Iterator[Producer]:
    producer = Producer(cluster.kafka_servers, topic)
    yield producer
    producer.client.close()


def versions(name: str) -> range:
    api = APIS[API_KEYS[name]]
    return range(api.lowest, api.highest + 1)


class Producer:
    """A transactional producer that sends individual requests as the test directs."""

    def __init__(self, servers: str, topic: str) -> None:
        self.client = Client(servers)
        self.topic = topic
        self.identity: dict[str, int] = {"producer_id": -1, "producer_epoch": -1}
        self._sequences = [0, 0]
        for kind in (0, 1):
            self.client.ask("find_coordinator", 2, key=topic, key_type=kind)

    def name_software(self, name: str, version: str = "1") -> None:
        """Tell the broker which client library this is."""
        self.client.ask("api_versions", 3, client_software_name=name, client_software_version=version)

    def init(self, version: int = 4, **values: Any) -> ErrorCode:
        values = {"transactional_id": self.topic, "transaction_timeout": SECONDS_30, **values}
        answer = self.client.ask("init_producer_id", version, **values)
        self._become(answer)
        return answer.error_code

    def _become(self, answer: Any) -> None:
        if answer.producer_id >= 0:
            self.identity = {"producer_id": answer.producer_id, "producer_epoch": answer.producer_epoch}
            self._sequences = [0, 0]

    def add_partitions(
        self, version: int = 3, topic: str | None = None, indexes: tuple[int, ...] = (0, 1)
    ) -> list[ErrorCode]:
        topics = [{"name": topic or self.topic, "partitions": indexes}]
        if version >= 4:
            transaction = {"transactional_id": self.topic, **self.identity, "topics": topics}
            answer = self.client.ask("add_partitions_to_txn", version, transactions=[transaction])
            (result,) = answer.results_by_transaction
            rows = result.topic_results
        else:
            values = {"transactional_id": self.topic, **self.identity, "topics": topics}
            named = {f"v3_and_below_{name}": value for name, value in values.items()}
            rows = self.client.ask("add_partitions_to_txn", version, **named).results_by_topic_v3_and_below
        return [each.partition_error_code for row in rows for each in row.results_by_partition]

    def add_offsets(self, version: int = 3) -> ErrorCode:
        names = {"transactional_id": self.topic, "group_id": self.topic}
        return self.client.ask("add_offsets_to_txn", version, **names, **self.identity).error_code

    def send(self, version: int, value: bytes, partition: int = 0) -> ErrorCode:
        names = (self.identity["producer_id"], self.identity["producer_epoch"])
        batch = encode_batch(
            [value],
            None,
            5,
            producer_id=names[0],
            producer_epoch=names[1],
            base_sequence=self._sequences[partition],
            transactional=True,
        )
        data = [{"name": self.topic, "partition_data": [{"index": partition, "records": batch}]}]
        values = {"transactional_id": self.topic, "acks": -1, "timeout": SECONDS_30, "topic_data": data}
        ((row,),) = (
            each.partition_responses for each in self.client.ask("produce", version, **values).responses
        )
        self._sequences[partition] += row.error_code == ErrorCode.none
        return row.error_code

    def stage(self, version: int, offset: int, **member: Any) -> ErrorCode:
        topics = [
            {"name": self.topic, "partitions": [{"partition_index": 0, "committed_offset": offset}]},
        ]
        names = {"transactional_id": self.topic, "group_id": self.topic}
        if version >= 3:
            names |= {"generation_id_or_member_epoch": -1, **member}
        answer = self.client.ask("txn_offset_commit", version, **names, **self.identity, topics=topics)
        return answer.topics[0].partitions[0].error_code

    def end(self, version: int, *, commit: bool = True) -> ErrorCode:
        answer = self.client.ask(
            "end_txn", version, transactional_id=self.topic, **self.identity, committed=commit
        )
        if version >= 5:
            self._become(answer)
        return answer.error_code


def committed(cluster: LocalCluster, topic: str) -> tuple[list[bytes], int]:
    """Return the topic's committed values, and the group's offset for partition 0."""
    with cluster.log.consumer(topic) as consumer:
        values = [each.value for each in consumer.records(until="end")]
    offsets = cluster.log.describe_group(topic).offsets if topic in cluster.log.groups() else ()
    return sorted(values), sum(each.committed or 0 for each in offsets)


@pytest.mark.slow
def test_kip_890_support_is_advertised(producer: Producer) -> None:
    for version in versions("api_versions"):
        answer = producer.client.ask(
            "api_versions", version, client_software_name="t", client_software_version="1"
        )
        if version >= 3:
            levels = {feature.name: feature.max_version_level for feature in answer.finalized_features}
            assert levels["transaction.version"] == 2
            assert answer.finalized_features_epoch >= 0


def test_features_that_begin_at_level_0_are_hidden_from_older_clients(producer: Producer) -> None:
    """Version 3.4 of the Java client fails on a feature range that starts at 0."""
    software = {"client_software_name": "t", "client_software_version": "1"}
    older, newer = (producer.client.ask("api_versions", version, **software) for version in (3, 4))
    assert older.supported_features == ()
    assert {each.name for each in newer.supported_features} == {"transaction.version", "share.version"}


@pytest.mark.slow
@pytest.mark.parametrize("version", versions("init_producer_id"))
def test_a_later_producer_fences_the_earlier_one(cluster: LocalCluster, topic: str, version: int) -> None:
    first, second = (Producer(cluster.kafka_servers, topic) for _ in range(2))
    assert first.init(version) == ErrorCode.none
    assert first.send(12, b"lost") == ErrorCode.none
    assert second.init(version) == ErrorCode.none
    assert second.identity["producer_epoch"] > first.identity["producer_epoch"]
    assert first.send(12, b"late") == ErrorCode.invalid_producer_epoch
    assert first.stage(5, 7) == ErrorCode.invalid_producer_epoch
    assert first.end(5) == ErrorCode.producer_fenced
    assert first.end(1) == ErrorCode.invalid_producer_epoch
    if version >= 3:
        fenced = ErrorCode.producer_fenced if version >= 4 else ErrorCode.invalid_producer_epoch
        assert first.init(version, **first.identity) == fenced
        assert second.init(version, **second.identity) == ErrorCode.none
    assert committed(cluster, topic) == ([], 0)
    first.client.close()
    second.client.close()


def test_invalid_transactional_ids_are_rejected(producer: Producer) -> None:
    assert producer.init(transactional_id="") == ErrorCode.invalid_request
    assert producer.init(transactional_id="raftlog.once/x") == ErrorCode.invalid_request
    assert producer.init(producer_id=5) == ErrorCode.invalid_request
    assert producer.init(transaction_timeout=timedelta(days=1)) == ErrorCode.invalid_transaction_timeout
    assert producer.end(5) == ErrorCode.invalid_producer_id_mapping
    assert producer.init(producer_id=7, producer_epoch=3) == ErrorCode.none, (
        "a producer whose transactional id has expired should be able to start again"
    )


@pytest.mark.slow
def test_kip_890_producer_gets_a_new_epoch_for_each_transaction(
    cluster: LocalCluster, producer: Producer, topic: str
) -> None:
    """With KIP-890, the broker itself adds partitions and groups to the transaction."""
    assert producer.init() == ErrorCode.none
    epochs = []
    for number in range(4):
        epochs.append(producer.identity["producer_epoch"])
        for partition in (0, 1):
            assert producer.send(KIP_890["produce"], b"%d" % number, partition) == ErrorCode.none
        assert producer.stage(KIP_890["txn_offset_commit"], number + 1) == ErrorCode.none
        assert producer.end(KIP_890["end_txn"], commit=number != 3) == ErrorCode.none
    assert epochs == sorted(set(epochs))
    assert committed(cluster, topic) == ([b"0", b"0", b"1", b"1", b"2", b"2"], 3)


@pytest.mark.slow
def test_classic_producer_keeps_its_epoch_across_transactions(
    cluster: LocalCluster, producer: Producer, topic: str
) -> None:
    """The test cycles through all request versions that clients before KIP-890 can send."""
    assert producer.init() == ErrorCode.none
    numbers = range(12)
    for number in numbers:
        assert producer.add_partitions(number % 6) == [ErrorCode.none] * 2
        for partition in (0, 1):
            assert producer.send(3 + number % 9, b"%02d" % number, partition) == ErrorCode.none
        assert producer.add_offsets(number % 5) == ErrorCode.none
        assert producer.stage(number % 5, number + 1) == ErrorCode.none
        assert producer.end(number % 5, commit=number != 3) == ErrorCode.none
    expected = [b"%02d" % number for number in numbers if number != 3 for _ in range(2)]
    assert committed(cluster, topic) == (expected, numbers[-1] + 1)


def test_partitions_that_cannot_be_in_a_transaction(producer: Producer, topic: str) -> None:
    assert producer.init() == ErrorCode.none
    unknown, skipped = ErrorCode.unknown_topic_or_partition, ErrorCode.operation_not_attempted
    assert producer.add_partitions(3, topic, (0, 7)) == [skipped, unknown]
    assert producer.add_partitions(3, "missing") == [unknown] * 2
    assert producer.add_partitions(3, "__groups", (0,)) == [ErrorCode.topic_authorization_failed]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [CLASSIC, KIP_890], ids=["classic", "KIP-890"])
def test_records_without_a_key_in_a_compacted_topic(
    cluster: LocalCluster, producer: Producer, topic: str, protocol: dict[str, int]
) -> None:
    cluster.log.alter_topic(topic, config={"cleanup_policy": "compact"})
    assert producer.init() == ErrorCode.none
    assert protocol is KIP_890 or producer.add_partitions() == [ErrorCode.none] * 2
    assert producer.send(protocol["produce"], b"v") == ErrorCode.invalid_record


@pytest.mark.parametrize("protocol", [CLASSIC, KIP_890], ids=["classic", "KIP-890"])
def test_producer_continues_after_an_operator_aborts_its_transaction(
    cluster: LocalCluster, producer: Producer, topic: str, protocol: dict[str, int]
) -> None:
    """The broker must return the error codes that tell a client that it can abort and continue."""
    is_classic = protocol is CLASSIC
    producer.name_software("librdkafka")
    assert producer.init() == ErrorCode.none
    assert not is_classic or producer.add_partitions() == [ErrorCode.none] * 2
    assert producer.send(protocol["produce"], b"lost") == ErrorCode.none
    cluster.log.abort_transaction(topic)
    # Until the marker arrives, the partition accepts records as part of the aborted transaction.
    until("the partition has the marker", lambda: not cluster.log.open_transactions(topic))
    assert producer.send(protocol["produce"], b"late") == ErrorCode.transaction_abortable
    assert producer.end(3) == ErrorCode.unknown_producer_id
    assert producer.end(protocol["end_txn"]) == ErrorCode.transaction_abortable
    assert producer.end(protocol["end_txn"], commit=False) == ErrorCode.none
    if is_classic:
        assert producer.add_partitions() == [ErrorCode.unknown_producer_id] * 2
        assert producer.init(**producer.identity) == ErrorCode.none
        assert producer.add_partitions() == [ErrorCode.none] * 2
    assert producer.send(protocol["produce"], b"kept") == ErrorCode.none
    assert producer.end(protocol["end_txn"]) == ErrorCode.none
    assert committed(cluster, topic) == ([b"kept"], 0)


@pytest.mark.slow
@pytest.mark.parametrize("software", ["", "kafka-python"])
def test_producer_that_cannot_recover_is_fenced(
    cluster: LocalCluster, producer: Producer, topic: str, software: str
) -> None:
    """These clients cannot request a new epoch after an abort. If they got an abortable error instead of
    being fenced, they would retry their next transaction forever.
    """
    if software:
        producer.name_software(software)
    assert producer.init() == ErrorCode.none
    assert producer.add_partitions() == [ErrorCode.none] * 2
    cluster.log.abort_transaction(topic)
    for version, expected in (
        (1, ErrorCode.invalid_producer_epoch),
        (2, ErrorCode.producer_fenced),
        (4, ErrorCode.producer_fenced),
    ):
        assert producer.end(version) == expected
    assert producer.end(3, commit=False) == ErrorCode.producer_fenced
    assert producer.add_partitions() == [ErrorCode.producer_fenced] * 2
    assert producer.init() == ErrorCode.none
    assert producer.add_partitions() == [ErrorCode.none] * 2
    assert producer.end(3) == ErrorCode.none


def codes_of_all_versions(producer: Producer) -> dict[str, dict[int, str]]:
    """Send every transaction request in every version, and return {request name: {version: error code}}. A
    version is left out if it has the same code as the previous one.
    """
    requests = {
        "produce": lambda version: producer.send(version, b"late"),
        "add_partitions_to_txn": lambda version: producer.add_partitions(version)[0],
        "add_offsets_to_txn": producer.add_offsets,
        "txn_offset_commit": lambda version: producer.stage(version, 7),
        "end_txn": producer.end,
    }
    changes = {}
    for name, send in requests.items():
        # Produce 13 names topics by id, and has the same codes as version 12.
        codes = {version: send(version).name for version in versions(name) if version < 13}
        changes[name] = {version: code for version, code in codes.items() if codes.get(version - 1) != code}
    return changes


FENCED = {0: "invalid_producer_epoch", 2: "producer_fenced"}
CODES_OF_KAFKA = {
    "produce": {3: "invalid_producer_epoch"},
    "add_partitions_to_txn": FENCED,
    "add_offsets_to_txn": FENCED,
    "txn_offset_commit": {0: "invalid_producer_epoch"},
    "end_txn": FENCED,
}
"""How Kafka 4.2 responds to a fenced producer, according to its source."""


def recoverable_codes(of_coordinator: dict[int, str]) -> dict[str, dict[int, str]]:
    return {
        "produce": {3: "invalid_txn_state", 11: "transaction_abortable"},
        "txn_offset_commit": {0: "illegal_generation", 4: "transaction_abortable"},
    } | dict.fromkeys(("add_partitions_to_txn", "add_offsets_to_txn", "end_txn"), of_coordinator)


@pytest.mark.quick_cases("streams")
@pytest.mark.parametrize(
    ("software", "client_id", "expected"),
    [
        (None, "aiokafka", CODES_OF_KAFKA),
        (("apache-kafka-java", "2.4.1"), "producer-1", CODES_OF_KAFKA),
        (("confluent-kafka-python", "1.9.2-rdkafka-1.9.2"), "rdkafka", CODES_OF_KAFKA),
        (("apache-kafka-java", "4.2.0"), "counts-StreamThread-1-producer", CODES_OF_KAFKA),
        (("apache-kafka-java", "4.2.0"), "flink", recoverable_codes({0: "unknown_producer_id"})),
        (("kgo", "1"), "kgo", recoverable_codes({0: "unknown_producer_id", 4: "transaction_abortable"})),
    ],
    ids=["nameless", "java-2.4", "librdkafka-1.9", "streams", "java", "franz-go"],
)
def test_error_codes_after_a_transaction_has_timed_out(
    cluster: LocalCluster, producer: Producer, topic: str, software, client_id: str, expected
) -> None:
    producer.client.client_id = client_id
    if software:
        producer.name_software(*software)
    assert producer.init(transaction_timeout=timedelta(milliseconds=1)) == ErrorCode.none
    assert producer.add_partitions() == [ErrorCode.none] * 2

    until(
        "the transaction has timed out",
        lambda: cluster.log.describe_transaction(topic).state == "complete_abort",
    )
    assert codes_of_all_versions(producer) == expected
    assert committed(cluster, topic) == ([], 0)


def test_a_fenced_producer_gets_kafkas_error_codes(
    cluster: LocalCluster, producer: Producer, topic: str
) -> None:
    producer.name_software("apache-kafka-java", "4.2.0")
    assert producer.init() == ErrorCode.none
    with cluster.log.producer(transactional_id=topic) as later, later.transaction() as transaction:
        transaction.send(topic, b"later").result()
        assert codes_of_all_versions(producer) == CODES_OF_KAFKA


def test_writing_outside_the_transaction_is_abortable_in_newer_versions(producer: Producer) -> None:
    assert producer.init() == ErrorCode.none
    assert producer.add_partitions(indexes=(1,)) == [ErrorCode.none]
    assert producer.send(10, b"v") == producer.stage(3, 7) == ErrorCode.invalid_txn_state
    assert producer.send(11, b"v") == producer.stage(4, 7) == ErrorCode.transaction_abortable


def test_an_empty_transactional_id_is_an_invalid_request(producer: Producer) -> None:
    assert producer.init() == ErrorCode.none
    values = {"transactional_id": "", **producer.identity}
    assert producer.client.ask("end_txn", 3, committed=True, **values).error_code == ErrorCode.invalid_request
    added = producer.client.ask("add_offsets_to_txn", 3, group_id="g", **values)
    assert added.error_code == ErrorCode.invalid_request


def test_old_versions_of_txn_offset_commit_get_a_code_that_their_clients_retry(
    producer: Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stage(*_: object) -> None:
        raise Busy("the coordinator is busy")

    monkeypatch.setattr(ClassicGroups, "stage", stage)
    assert producer.init() == ErrorCode.none
    assert producer.stage(1, 7) == ErrorCode.coordinator_not_available
    assert producer.stage(2, 7) == ErrorCode.coordinator_load_in_progress


# -- tools ---------------------------------------------------------------------------------------------------


def test_tools_list_and_describe_transactions(cluster: LocalCluster, producer: Producer, topic: str) -> None:
    """The Kafka requests also report the transactions of raftlog's own producers."""
    client = producer.client

    def listed(version: int, **filters: Any) -> dict[str, str]:
        answer = client.ask("list_transactions", version, **filters)
        assert answer.error_code == ErrorCode.none
        return {each.transactional_id: each.transaction_state for each in answer.transaction_states}

    with cluster.log.producer(transactional_id=topic) as native:
        with native.transaction() as transaction:
            transaction.send(topic, b"v", partition=1).result()
            assert {listed(version)[topic] for version in versions("list_transactions")} == {"Ongoing"}
            (found,) = client.ask("describe_transactions", 0, transactional_ids=[topic]).transaction_states
            assert (found.error_code.name, found.transaction_state) == ("none", "Ongoing")
            assert [(each.topic, each.partitions) for each in found.topics] == [(topic, (1,))]
            assert topic in listed(0, producer_id_filters=[found.producer_id])
            assert topic not in listed(0, producer_id_filters=[found.producer_id + 1])
            assert topic not in listed(0, state_filters=["Empty"])
            assert topic not in listed(1, duration_filter=3_600_000)
            assert topic in listed(2, transactional_id_pattern="t-.*")
            assert topic not in listed(2, transactional_id_pattern="t-")
            wanted = [{"name": topic, "partition_indexes": [0, 1]}]
            ((none, one),) = (
                each.partitions for each in client.ask("describe_producers", 0, topics=wanted).topics
            )
            assert none.active_producers == ()
            (row,) = one.active_producers
            assert (row.producer_id, row.last_sequence) == (found.producer_id, 0)
            assert row.current_txn_start_offset == 0
        assert topic not in listed(0, state_filters=["Ongoing"])
    (missing,) = client.ask("describe_transactions", 0, transactional_ids=["missing"]).transaction_states
    assert missing.error_code == ErrorCode.transactional_id_not_found
    answer = client.ask("list_transactions", 2, state_filters=["Nonsense"], transactional_id_pattern="")
    assert answer.unknown_state_filters == ("Nonsense",)
    answer = client.ask("list_transactions", 2, transactional_id_pattern="(")
    assert answer.error_code == ErrorCode.invalid_regular_expression


@pytest.mark.parametrize("version", versions("write_txn_markers"))
def test_tools_abort_a_transaction(
    cluster: LocalCluster, producer: Producer, topic: str, version: int
) -> None:
    client = producer.client
    with cluster.log.producer(transactional_id=topic) as native:
        # Commit one transaction first, so that the test has an outdated epoch to try.
        with native.transaction() as first:
            first.send(topic, b"first", partition=1)
        transaction = native.transaction().begin()
        transaction.send(topic, b"v", partition=0).result()
        until("the first transaction has ended", lambda: len(cluster.log.open_transactions(topic)) == 1)
        (opened,) = cluster.log.open_transactions(topic)

        def end(epoch: int, *, commit: bool) -> ErrorCode:
            marker = {
                "producer_id": opened.producer_id,
                "producer_epoch": epoch,
                "transaction_result": commit,
                "topics": [{"name": topic, "partition_indexes": [0]}],
            }
            (found,) = client.ask("write_txn_markers", version, markers=[marker]).markers
            return found.topics[0].partitions[0].error_code

        assert end(opened.epoch, commit=True) == ErrorCode.invalid_txn_state
        assert end(opened.epoch + 1, commit=False) == ErrorCode.invalid_txn_state
        assert end(opened.epoch - 1, commit=False) == ErrorCode.invalid_producer_epoch
        assert [each.producer_id for each in cluster.log.open_transactions(topic)] == [opened.producer_id]
        assert end(opened.epoch, commit=False) == ErrorCode.none
        transaction.abort()
    assert committed(cluster, topic) == ([b"first"], 0)


@pytest.mark.parametrize(
    ("software", "recovers"),
    [
        ("confluent-kafka-javascript 1.4.0-librdkafka-2.11.0", True),
        ("confluent-kafka-python 2.3.0-rdkafka-2.3.0", True),
        ("confluent-kafka-python 1.9.2-rdkafka-1.9.2", False),
        ("confluent-kafka-go v1.9.2", False),
        ("librdkafka 1.8.2", False),
    ],
)
def test_client_bindings_are_identified_by_their_librdkafka_version(software: str, recovers: bool) -> None:
    assert can_recover_from_abort(SimpleNamespace(client_id="c", software=software)) == recovers


def test_a_transaction_survives_a_rebalance_that_leaves_its_partitions(
    cluster: LocalCluster, producer: Producer, topic: str
) -> None:
    assert producer.init() == ErrorCode.none
    member = ConsumerMember(cluster, topic, subscribed_topic_names=[topic])
    former_epoch = member.epoch
    other = ConsumerMember(cluster, topic, subscribed_topic_names=["another"])
    member.beat()
    assert member.epoch > former_epoch

    def stage(epoch: int) -> ErrorCode:
        return producer.stage(5, 1, member_id=member.member_id, generation_id_or_member_epoch=epoch)

    assert stage(former_epoch - 1) == ErrorCode.illegal_generation, "STALE_MEMBER_EPOCH is fatal for Java"
    assert stage(former_epoch) == ErrorCode.none
    assert producer.end(5) == ErrorCode.none
    member.leave()
    other.leave()
    assert committed(cluster, topic) == ([], 1)
