"""A cluster is bootstrapped only once. A directory that holds other data is rejected with a message that says
whose data it is and what to do.
"""

import asyncio
import random
from typing import Any

import msgspec
import pytest

from raftlog.broker.bootstrap.founding import FoundingPlan, choose_plan, found, startable_brokers
from raftlog.broker.bootstrap.joining import JoiningPlan
from raftlog.errors import ForeignDataDir
from raftlog.storage.identity import IDENTITY_PATH, Identity, find_identity
from simulator.environment.disk import SimDisk

PLAN = FoundingPlan.new("shop", range(3), random.Random(1))


def identity(broker_id: int, plan: FoundingPlan = PLAN, **changes: Any) -> Identity:
    """Return the identity that bootstrap writes to a broker's directory."""
    made = Identity(
        cluster_id=plan.cluster_id,
        cluster_name=plan.cluster_name,
        broker_id=broker_id,
        disk_id=bytes([broker_id]) * 16,
        incarnation=0,
        secret=plan.secret,
        metadata_replica=dict(plan.metadata_members).get(broker_id, 0),
        metadata_voters=plan.metadata_members,
    )
    return msgspec.structs.replace(made, **changes)


# -- a plan --------------------------------------------------------------------------------------------------


def test_each_new_plan_is_unique() -> None:
    plans = [FoundingPlan.new("shop", range(3)) for _ in range(50)]
    assert len({plan.cluster_id for plan in plans}) == 50
    assert len({plan.secret for plan in plans}) == 50
    assert all(len(plan.secret) == 32 for plan in plans)


def test_the_same_seed_gives_the_same_plan() -> None:
    assert FoundingPlan.new("shop", range(3), random.Random(1)) == PLAN


def test_the_secret_does_not_appear_in_text_representations() -> None:
    plan = FoundingPlan.new("orders", [0])
    identity = asyncio.run(found(SimDisk(), plan, 0))
    assert identity.secret == plan.secret
    for holder in (plan, identity, JoiningPlan(plan.cluster_id, "orders", plan.secret, ())):
        assert plan.cluster_id in repr(holder)
        assert repr(plan.secret) not in repr(holder)


def test_metadata_replicas_are_numbered_from_one_in_the_order_of_the_brokers() -> None:
    assert FoundingPlan("c", "n", b"s", (7, 2, 9)).metadata_members == ((7, 1), (2, 2), (9, 3))


# -- choosing a plan -----------------------------------------------------------------------------------------


def test_a_cluster_is_bootstrapped_if_no_data_is_found() -> None:
    plan = choose_plan("shop", {2: None, 0: None, 1: None})
    assert (plan.cluster_name, plan.brokers) == ("shop", (0, 1, 2))


@pytest.mark.parametrize("present", [(0,), (2,), (1, 2), (0, 1, 2)])
def test_one_identity_file_is_enough_to_recover(present: tuple[int, ...]) -> None:
    """The cluster is not bootstrapped again, even if the other directories are empty."""
    directories = {broker: identity(broker) if broker in present else None for broker in range(3)}
    assert choose_plan("shop", directories) == PLAN


def test_directories_of_different_clusters_are_refused() -> None:
    other = FoundingPlan.new("shop", range(3), random.Random(2))
    with pytest.raises(ForeignDataDir, match="move away") as caught:
        choose_plan("shop", {0: identity(0), 1: identity(1, other), 2: None})
    for named in ("brokers 0 and 1", PLAN.cluster_id, other.cluster_id):
        assert named in str(caught.value)
    assert choose_plan("shop", {0: identity(0), 1: identity(1), 2: None}) == PLAN


def test_a_directory_under_another_brokers_name_is_refused() -> None:
    with pytest.raises(ForeignDataDir, match=r"directory of broker 0 holds data of broker 1.*move") as caught:
        choose_plan("shop", {0: identity(1), 1: None})
    assert caught.value.fatal
    assert choose_plan("shop", {0: None, 1: identity(1)}) == PLAN


def test_data_of_a_cluster_of_another_name_is_refused() -> None:
    with pytest.raises(ForeignDataDir, match=r"'shop', not 'test'.*under its own name"):
        choose_plan("test", {0: identity(0)})
    assert choose_plan("shop", {0: identity(0)}) == PLAN


# -- which brokers may start ---------------------------------------------------------------------------------


@pytest.mark.parametrize("present", [(), (1, 2), (0, 1, 2)])
def test_an_interrupted_bootstrap_is_completed(present: tuple[int, ...]) -> None:
    directories = {broker: identity(broker) if broker in present else None for broker in range(3)}
    assert startable_brokers(PLAN, directories) == [0, 1, 2]


def test_a_minority_that_never_ran_does_not_bootstrap_the_other_brokers_again() -> None:
    """Brokers 1 and 2 appear to have no data, but their disks may only be unavailable. If they were
    bootstrapped again, they would form a majority with empty logs.
    """
    assert startable_brokers(PLAN, {0: identity(0), 1: None, 2: None}) == [0]


@pytest.mark.parametrize("ran", [0, 1, 2])
def test_an_empty_directory_may_not_start_once_any_broker_has_run(ran: int) -> None:
    """The broker with the empty directory may have voted and acknowledged entries, so an empty replica must
    not take its place.
    """
    directories = {0: identity(0), 1: None, 2: identity(2)}
    directories[ran] = identity(ran, incarnation=4)
    lost = {1} - {ran}
    assert startable_brokers(PLAN, directories) == [broker for broker in range(3) if broker not in lost]


def test_a_broker_whose_directory_is_not_visible_is_not_started() -> None:
    assert startable_brokers(PLAN, {1: identity(1, incarnation=1)}) == [1]


def test_a_broker_that_joined_later_starts_like_the_initial_ones() -> None:
    joined = identity(7, incarnation=0, metadata_replica=1000)
    assert startable_brokers(PLAN, {0: identity(0, incarnation=1), 7: joined}) == [0, 7]
    assert startable_brokers(PLAN, {7: joined}) == [7]


# -- writing identities --------------------------------------------------------------------------------------


def test_bootstrap_gives_each_directory_a_permanent_identity() -> None:
    async def main() -> None:
        disks = [SimDisk() for _ in range(3)]
        made = [await found(disk, PLAN, broker) for broker, disk in enumerate(disks)]
        assert len({each.disk_id for each in made}) == 3
        for broker, disk in enumerate(disks):
            assert made[broker].incarnation == 0
            assert made[broker].metadata_voters == PLAN.metadata_members
            assert await find_identity(disk) == made[broker]
            assert await found(disk, PLAN, broker) == made[broker], (
                "a repeated bootstrap should keep the identity"
            )

    asyncio.run(main())


def test_bootstrap_does_not_overwrite_a_directory_of_another_cluster_or_broker() -> None:
    async def main() -> None:
        disk = SimDisk()
        await found(disk, PLAN, 0)
        before = disk.content(IDENTITY_PATH)
        other = FoundingPlan.new("other", range(3), random.Random(2))
        for plan, broker_id in ((other, 0), (PLAN, 1)):
            with pytest.raises(ForeignDataDir, match=r"belongs to broker 0 of cluster 'shop'.*its own"):
                await found(disk, plan, broker_id)
            assert disk.content(IDENTITY_PATH) == before
        assert (await found(disk, PLAN, 0)).broker_id == 0

    asyncio.run(main())
