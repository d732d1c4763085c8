"""Tests that the health check and the metrics report three causes of wrong results.

The causes are wrong values in a table, tombstones that may expire before a pipeline has read them, and a
queue that forgets task ids too early.
"""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftlog.broker.requests import permissions
from raftlog.client.admin.health import wrong_results
from raftlog.client.admin.readiness import why_not_ready
from raftlog.errors import ConfigError
from raftlog.model.table_findings import KINDS, format_findings
from raftlog.net.rpc_metadata import BrokerRow
from raftlog.net.rpc_status import BrokerStatusResponse
from raftlog.state.partition import PartitionState
from raftlog.telemetry import catalogue
from tests.client.admin.monitor_kit import store
from tests.client.group_kit import TOPIC
from tests.processing.workers.workers_kit import StatusWorld

TABLES = "tables:5f1c09aa77b2=0-0"


@pytest.fixture
def world():
    with StatusWorld() as world:
        yield world
        assert why_not_ready(*world.survey()) == ""


@pytest.mark.quick_cases("dropped_siblings")
@pytest.mark.parametrize("kind", KINDS)
def test_a_finding_that_was_not_stored_is_reported_for_a_day(world, kind, monkeypatch):
    now = 1_800_000_000
    monkeypatch.setattr(wrong_results, "time", SimpleNamespace(time=lambda: now))
    for at, kinds in (now - 90_000, []), (now, ["table"]):
        metadata = TABLES + format_findings({kind: at})
        world.run(world.admin.commit_offsets("lake", {(TOPIC, 0): (0, metadata)}))
        assert world.kinds() == kinds
        assert world.metric(catalogue.TABLE_FINDING) == {(kind, "lake"): at}


def test_a_repeated_finding_is_logged_only_once_for_each_time_that_it_was_seen(world):
    def find():
        store(world, "lake", "sibling_values")

    world.run(world.admin.commit_offsets("lake", {(TOPIC, 0): (0, TABLES)}))
    assert world.kinds() == []
    find()
    logged = world.cluster.brokers[0].image.applied_index
    for _ in range(20):
        find()
    assert world.cluster.brokers[0].image.applied_index == logged

    (seen,) = world.survey()[0].losses
    find()
    world.run(world.admin.acknowledge(seen.id))
    (unseen,) = world.survey()[0].losses
    world.restart()
    find()
    world.run(world.admin.acknowledge(unseen.id))
    assert world.kinds() == ["table"]
    world.run(world.admin.acknowledge(world.survey()[0].losses[0].id))
    assert world.kinds() == []


@pytest.mark.quick_cases("1-2", "1.1")
@pytest.mark.parametrize(
    "ids", ["2-1", "1-2", "1-0", ["1-1", "7-1"], "1", 1, 1.1, None, b"1-1", "1-" + "9" * 19]
)
def test_a_wrong_id_acknowledges_nothing(world, ids):
    store(world, "lake", "skipped")
    with pytest.raises(ConfigError, match="loss"):
        world.run(world.admin.acknowledge(ids))
    assert world.kinds() == ["skipped"]


def test_a_user_sees_only_the_losses_of_groups_that_they_may_describe(world):
    for group in "lake", "secret":
        store(world, group, "skipped")
    losses = list(world.cluster.brokers[0].image.losses.entries)
    status = BrokerStatusResponse(BrokerRow(0, "", 0, 0, "", "alive"), [], [], "", 0, losses=losses)
    user = SimpleNamespace(allows=lambda operation, resource, name="": name == "lake")
    shown = permissions._filter_status(user, None, replace(status, client_certificates=[("ann", 1, True)]))
    assert ([each.group for each in shown.losses], shown.client_certificates) == (["lake"], [])


def test_tombstones_that_are_about_to_expire_are_reported(world):
    config = {"cleanup_policy": "compact", "delete_retention_ms": 100_000}
    world.run(world.admin.create_topic("users", config=config))
    world.run(world.admin.commit_offsets("lake", {("users", 0): (0, TABLES)}))
    world.run(world.admin.commit_offsets("other", {("users", 0): 0}))

    async def delete():
        async with world.admin.producer() as producer:
            await producer.send("users", None, b"ann")

    world.loop.run_for(60)
    world.run(delete())
    assert world.kinds() == [], "the last commit is old, but the tombstone is new and should not be reported"
    world.loop.run_for(60)
    assert world.kinds() == ["tombstones"]
    assert world.metric(catalogue.TOMBSTONE_EXPIRY) == {("lake", "users"): pytest.approx(0.6, abs=0.05)}
    world.run(world.admin.commit_offsets("lake", {("users", 0): (1, TABLES)}))
    assert world.kinds() == []


def test_a_queue_that_forgets_ids_early_is_reported(world, monkeypatch):
    monkeypatch.setattr(PartitionState, "PRODUCERS_MAX", 4)

    async def work():
        async with world.admin.queue("out", results="none") as queue:
            for number in range(6):
                await queue.put(b"", id=f"id-{number}")
                (task,) = await queue.take(timeout=5)
                task.done()
                await asyncio.sleep(1)

    assert world.kinds() == []
    world.run(work())
    assert world.kinds() == ["ids"]
