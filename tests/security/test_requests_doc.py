"""Checks that contributing/REQUESTS.md has a correct row for every request of both protocols.

If you add a request, or a field that holds an identity or an amount, answer that page's three questions for
it.
"""

import importlib
import re
import uuid
from collections.abc import Iterator
from functools import cache, reduce
from pathlib import Path
from typing import NamedTuple

import msgspec
import pytest
from kio.index import load_request_schema

from raftlog.broker.requests.permissions import PERMISSIONS, ROLES, Needs
from raftlog.config import BrokerConfig
from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import _fields
from raftlog.net import rpc_groups, rpc_metadata
from raftlog.net import rpc_transactions as txn
from raftlog.net.catalogue import ONE_WAY, REQUESTS
from tests.broker.broker_kit import World, batch
from tests.broker.users_kit import outcome
from tests.kafka.kafka_kit import SimClient
from tests.kafka.permission_table import values_of
from tests.security.security_kit import GROUP, ID, NATIVE, Places

PAGE = Path(__file__).parents[2] / "contributing" / "REQUESTS.md"
IDENTITY = re.compile(
    r"(producer|transactional|member|group|instance|client|replica)_ids?|group_instance_id|groups(_names)?"
    r"|producer|worker|before|held|session|users?|principal(_name|_filter)?"
)
AMOUNT = re.compile(r"(.*_)?(bytes|wait|timeout|limit|room|count)(_ms|_max)?|max_records|batch_size|num_.*")
UNITS = {"": 1, "s": 1_000, "min": 60_000, "KiB": 1 << 10, "MiB": 1 << 20}
OWN = {kind.__name__.removesuffix("Request"): kind for kind in (*REQUESTS.values(), *ONE_WAY.values())}
KAFKA = {api.name.title().replace("_", ""): api for api in APIS.values()}


class Row(NamedTuple):
    identity: str
    number: str
    stays: str


@cache
def table(heading: str) -> dict[str, Row]:
    """Parse the table under this heading, and return its rows by request name."""
    section = PAGE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    rows = {}
    for line in [each for each in section.splitlines() if each.startswith("|")][2:]:
        names, *cells = (cell.strip() for cell in line.split("|")[1:-1])
        for name in names.split(", "):
            assert name not in rows, f"{name} has two rows"
            rows[name] = Row(*cells)
    return rows


def own_rows() -> dict[str, Row]:
    return table("raftlog's own protocol")


def kafka_rows() -> dict[str, Row]:
    return table("Kafka's protocol")


def own_fields(kind) -> Iterator[str]:
    """Yield the names of all fields in a type, including nested ones."""
    for field in getattr(kind, "fields", ()):
        yield field.name
        yield from own_fields(field.type)
    for inner in (*getattr(kind, "types", ()), getattr(kind, "item_type", None)):
        if inner is not None:
            yield from own_fields(inner)


def kafka_fields(entity) -> Iterator[str]:
    for field in _fields(entity):
        yield field.name.removeprefix("v3_and_below_")
        if field.entity is not None:
            yield from kafka_fields(field.entity)


def unanswered(row: Row, fields: set[str]) -> list[str]:
    """Return the row's empty cells, and the request fields that it should mention but does not."""
    missing = [name for name, cell in row._asdict().items() if not cell]
    for pattern, cell in ((IDENTITY, row.identity), (AMOUNT, row.number)):
        missing += [name for name in sorted(fields) if pattern.fullmatch(name) and f"`{name}`" not in cell]
    return missing


def test_every_request_has_a_row():
    assert set(own_rows()) == set(OWN)
    assert set(kafka_rows()) == set(KAFKA)


def test_requests_forbidden_to_all_users_are_documented_as_such():
    refused = {OWN[name] for name, row in own_rows().items() if row.identity.startswith("Refused to all")}
    assert refused == set(ROLES)


def test_rows_mention_all_identity_and_amount_fields():
    missing = {
        name: unanswered(own_rows()[name], set(own_fields(msgspec.inspect.type_info(kind))))
        for name, kind in OWN.items()
        if kind not in ROLES
    }
    for name, api in KAFKA.items():
        fields = set(kafka_fields(load_request_schema(api.key, api.highest)))
        missing[f"Kafka's {name}"] = unanswered(kafka_rows()[name], fields)
    assert {name: fields for name, fields in missing.items() if fields} == {}


def test_row_that_omits_a_field_is_detected():
    fields = set(own_fields(msgspec.inspect.type_info(txn.AbortTransactionRequest))) | {"bytes_max"}
    assert unanswered(Row("`transactional_id`", "none", ""), fields) == ["stays", "producer_id", "bytes_max"]


def test_every_producer_id_from_a_user_is_verified_by_a_coordinator():
    """Either the request goes to the transaction coordinator itself, or the broker asks the coordinator to
    verify the claimed producer id.
    """
    for kind, rule in PERMISSIONS.items():
        fields = set(own_fields(msgspec.inspect.type_info(kind)))
        if (
            isinstance(rule, Needs)
            and fields & {"producer", "producer_id"}
            and kind.__module__ != txn.__name__
        ):
            assert any(rule.claim(row.make(_Nowhere)) for row in NATIVE[kind]), kind


class _Nowhere:
    topic = groups = transactions = bytes(16)


def test_documented_limits_match_the_code():
    text = PAGE.read_text()
    files = dict(re.findall(r"^\[([\w.]+)\]: \.\./(.*)\.py$", text, re.MULTILINE))
    limits = re.findall(r"\[([\d,]+) ?(\w*)\]\[([\w.]+)\]", text)
    assert {label for _, _, label in limits} == set(files)
    assert len(limits) == text.count("][")
    for number, unit, label in limits:
        module = importlib.import_module(files[label].replace("/", "."))
        value = reduce(getattr, label.split(".")[1:], module)
        assert int(number.replace(",", "")) * UNITS[unit] == value, label


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    """Provide a broker with a record, a group and a transactional id."""
    with World(1, config=BrokerConfig(kafka_port=9092, internal_partitions=1)) as made:
        connection = made.dial(0)
        made.written(connection, batch(b"a"))
        made.call(connection, rpc_metadata.MetadataRequest(["__groups", "__transactions"]))
        made.until(lambda: all(each.node.serving for each in made.broker(0).replicas))
        ids = Places(made)
        offsets = [rpc_groups.GroupOffset(ids.topic, 0, 0)]
        made.call(connection, rpc_groups.OffsetCommitRequest(ids.groups, 0, GROUP, "", -1, offsets))
        made.call(connection, txn.InitTransactionsRequest(ids.transactions, 0, ID, 9_000))
        yield made


def entries(world: World) -> int:
    """Let pending writes finish, and return the total number of entries in all logs."""
    world.loop.run_for(0.05)
    return sum(
        each.machine.applied_index for each in {*world.broker(0).replicas, world.broker(0).metadata.replica}
    )


def test_native_requests_documented_as_stateless_write_no_log_entries(world):
    connection, before = world.dial(0), entries(world)
    for name in [name for name, row in own_rows().items() if row.stays == "nothing"]:
        for row in NATIVE[OWN[name]]:
            assert outcome(world, connection, row.make(Places(world)))[1] == [], name
        assert entries(world) == before, name
    world.written(connection, batch(b"b"))
    assert entries(world) > before, "a real write should increase the count, or this test proves nothing"


def test_kafka_requests_documented_as_stateless_write_no_log_entries(world):
    before = entries(world)
    for name in [name for name, row in kafka_rows().items() if row.stays == "nothing"]:
        api = KAFKA[name]
        values = values_of(api, api.highest, uuid.UUID(bytes=world.topic_id))
        asked = SimClient(world.cluster, name).ask(0, api.name, api.highest, **values)
        world.cluster.run(asked, node=name)
        assert entries(world) == before, name
