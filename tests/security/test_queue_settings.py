"""A user must not be able to change a queue's settings so that another user's worker writes to a topic on
their behalf.
"""

import asyncio

import pytest
from msgspec.structs import replace

from raftlog.config import QueueConfig
from raftlog.errors import PermissionDenied
from raftlog.model.queue_settings import PROVISIONAL_REVISION, StoredSettings
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest, TakeTasksRequest
from raftlog.security.acls import Operation, Resource
from tests.broker.users_kit import ANN, acl, dial_as, outcome, refusals, set_acls
from tests.queues.queue_world import TOPIC, QueueWorld, take_all

READ, WRITE, CREATE = Operation.READ, Operation.WRITE, Operation.CREATE
PAYROLL, DEAD, RESULTS = "payroll", f"{TOPIC}.dead", f"{TOPIC}.results"
DEFAULTS = StoredSettings.of(QueueConfig())
FAR_FUTURE = 2**60


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        world.cluster.users["ann"] = ANN
        world.create(PAYROLL)
        permit(world)
        yield world


def permit(world, *rights):
    """Allow Ann to take the queue's tasks, and grant her these additional (operation, topic) pairs."""
    topics = [acl(operation, Resource.TOPIC, name) for operation, name in ((READ, TOPIC), *rights)]
    set_acls(world.cluster, acl(READ, Resource.GROUP, "workers"), *topics)


def take(world, user, **settings):
    return world.use(lambda log: log.queue(TOPIC, **settings).take(timeout=1), user)


def stored(world, partition=0):
    queue = world.replica(world.leader(partition), partition).machine.queues.by_group.get("workers")
    return None if queue is None else queue.settings


def missing_permission(world, **settings):
    with pytest.raises(PermissionDenied, match="cannot change the settings of queue") as denied:
        take(world, "ann", **settings)
    return denied.value.operation, denied.value.name


def add_partition_on_another_broker(world):
    world.use(lambda log: log.add_partitions(TOPIC, 1, allow_key_reorder=True))
    if world.leader(1) == world.leader(0):
        world.hand_over((world.leader(0) + 1) % 3)


@pytest.mark.slow
@pytest.mark.parametrize("has_settings", [False, True])
def test_a_worker_must_be_allowed_to_write_to_the_topic_that_it_names(world, has_settings):
    if has_settings:
        take(world, "admin", retries=9)
    before = stored(world)
    assert missing_permission(world, dead_letters=PAYROLL) == ("WRITE", PAYROLL)
    assert stored(world) == before
    permit(world, (WRITE, PAYROLL))
    take(world, "ann", dead_letters=PAYROLL)
    assert stored(world).dead_letters == PAYROLL


@pytest.mark.slow
def test_create_needs_the_same_permission(world):
    with pytest.raises(PermissionDenied, match="may not WRITE topic 'payroll'"):
        world.use(lambda log: log.queue(TOPIC, dead_letters=PAYROLL).create(), "ann")
    assert stored(world) is None


def test_naming_a_missing_topic_needs_the_permission_to_create_it(world):
    assert missing_permission(world, dead_letters="new") == ("WRITE", "new")
    permit(world, (WRITE, "new"))
    assert missing_permission(world, dead_letters="new") == ("CREATE", "new")
    permit(world, (WRITE, "new"), (CREATE, "new"))
    take(world, "ann", dead_letters="new")
    assert stored(world).dead_letters == "new"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "value", "default", "topic"),
    [("dead_letters", PAYROLL, None, DEAD), ("results", "none", "keep", RESULTS)],
)
def test_returning_to_a_default_topic_needs_the_permission_for_it(world, name, value, default, topic):
    world.create(topic)
    take(world, "admin", **{name: value})
    assert missing_permission(world, retries=1, **{name: default}) == ("WRITE", topic)
    permit(world, (WRITE, topic))
    take(world, "ann", retries=1, **{name: default})
    assert stored(world).values() == replace(DEFAULTS, retries=1).values()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"dead_letters": PAYROLL}, {"dead_letters": PAYROLL, "retries": 7}])
def test_a_worker_that_keeps_the_stored_topic_needs_no_permission_for_it(world, settings):
    take(world, "admin", dead_letters=PAYROLL)
    add_partition_on_another_broker(world)
    world.put(b"x")
    assert len(world.use(lambda log: take_all(log.queue(TOPIC, **settings)), "ann")) == 1
    assert stored(world, 1) == stored(world, 0)
    assert (stored(world).dead_letters, stored(world).retries) == (PAYROLL, settings.get("retries"))


def test_the_first_worker_needs_no_permission_for_the_default_topics(world):
    add_partition_on_another_broker(world)
    take(world, "ann", retries=7)
    assert [stored(world, each).retries for each in (0, 1)] == [7, 7]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["alter", "take"])
@pytest.mark.parametrize("revision", [0, PROVISIONAL_REVISION])
def test_first_settings_are_checked_in_every_request(world, kind, revision):
    settings = replace(DEFAULTS, dead_letters=PAYROLL, revision=revision)
    _, errors = outcome(world, dial_as(world, world.leader()), request_with(world, kind, 0, settings))
    assert (refusals(errors), stored(world)) == ([(WRITE, Resource.TOPIC, PAYROLL)], None)


@pytest.mark.quick_cases("None-0-take")
@pytest.mark.parametrize("kind", ["alter", "take"])
@pytest.mark.parametrize("partition", [0, 1])
@pytest.mark.parametrize("named", [PAYROLL, None])
def test_a_high_revision_does_not_make_settings_count_as_stored(world, kind, partition, named):
    take(world, "admin", dead_letters="failures")
    before = stored(world)
    add_partition_on_another_broker(world)
    settings = replace(DEFAULTS, dead_letters=named, revision=FAR_FUTURE)
    outcome(world, dial_as(world, world.leader(partition)), request_with(world, kind, partition, settings))
    world.loop.run_for(1)
    assert world.broker(world.leader(partition)).queues.queue(world.topic_id, "workers").settings == before
    take(world, "admin")
    assert [stored(world, each) for each in (0, 1)] == [before, before]


def request_with(world, kind, partition, settings):
    if kind == "alter":
        return AlterQueueRequest(world.topic_id, partition, "workers", OPEN, settings=settings, replaces=True)
    return TakeTasksRequest(world.topic_id, "workers", "ann-1", 1, 1 << 20, 100, settings=settings)


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("is_own", [False, True])
def test_a_worker_raises_the_size_limit_only_of_a_topic_that_its_program_has_named(world, is_own):
    async def fail(log):
        async with log.queue(TOPIC, **({"dead_letters": "small"} if is_own else {})) as queue:
            (task,) = await queue.take(timeout=10)
            task.fail("no disk")
        await asyncio.sleep(1)

    world.create("small", config={"max_message_bytes": 2_000})
    permit(world, (WRITE, "small"))
    take(world, "ann", dead_letters="small")
    world.put(bytes(10_000))
    world.use(fail, "admin")
    (letter,) = world.read("small")
    assert (int(world.image.topics["small"].config["max_message_bytes"]) > 2_000) == is_own
    assert letter.value == (bytes(10_000) if is_own else None)
