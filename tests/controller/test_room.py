"""The controller copies a replica only to a broker with room, and undoes a copy that cannot finish."""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from raftlog.controller.balance import BrokerState, PartitionAssignment, Reason, make_plan, plan
from raftlog.controller.reconcile import AssignReplicas, decide
from raftlog.controller.room import SPILL_WAIT_MS, DiskUsage, DiskWatch, Room, find_room
from raftlog.controller.sizing import Load
from raftlog.net.rpc_cluster import LedPartitionRow
from tests.controller.balance_kit import TOPIC, apply_moves, one_per_node, ring
from tests.controller.controller_kit import POLICY, TOPIC_ID, brokers, drain, image, seen

LOST, DRAINING = BrokerState.LOST, BrokerState.DRAINING


def held_bytes(current):
    held = Counter()
    for partition in current:
        held.update(dict.fromkeys(partition.brokers, partition.size))
    return held


def sites_for(current, capacities, *, zones=1, states=None):
    """Describe brokers that hold exactly these partitions, and that shed at once if they are nearly full."""
    held = held_bytes(current)
    disks = {
        broker_id: DiskUsage(capacity, held[broker_id], 0, must_shed=True, is_measured=True)
        for broker_id, capacity in enumerate(capacities)
    }
    rooms = find_room(disks, [])
    return [
        replace(site, room=rooms[site.id], state=(states or {}).get(site.id, BrokerState.ALIVE))
        for site in one_per_node(len(capacities), zones)
    ]


def settle(current, capacities, **options):
    """Carry out plans until none has a move. Return the assignment, and what still awaits room."""
    for _ in range(20):
        moves, awaiting_room = make_plan(current, sites_for(current, capacities, **options))
        if not moves:
            return current, awaiting_room
        current = apply_moves(current, moves)
    raise AssertionError("the planner keeps moving replicas")


def single(*holders, size):
    return [PartitionAssignment(TOPIC, 0, holders, len(holders), size)]


# -- planning ------------------------------------------------------------------------------------------------


def test_a_repair_fills_disks_to_95_percent_and_the_rest_awaits_room() -> None:
    current, awaiting_room = settle(ring(48, 4, size=10), [450] * 4, states={3: LOST})
    assert [held_bytes(current)[each] for each in range(3)] == [420] * 3
    assert sum(awaiting_room.values()) == 180

    current, awaiting_room = settle(current, [450] * 4 + [1000], states={3: LOST})
    assert not awaiting_room
    assert not held_bytes(current)[3]


def grown_by_small_disks():
    """Return the partitions and the capacities of three large disks and two small ones, once balanced."""
    capacities = [400, 400, 400, 100, 100]
    sizes = [40] + [10] * 12
    current = [PartitionAssignment(TOPIC, index, (0, 1, 2), 3, size) for index, size in enumerate(sizes)]
    return settle(current, capacities)[0], capacities


def test_replicas_move_to_make_room_for_a_repair() -> None:
    current, capacities = grown_by_small_disks()
    current, awaiting_room = settle(current, capacities, states={0: LOST})
    assert not awaiting_room
    assert not held_bytes(current)[0]


def test_room_that_is_being_made_is_not_made_twice() -> None:
    current = [PartitionAssignment(TOPIC, 0, (0, 1), 2, 10)]
    current += [PartitionAssignment(TOPIC, index, (2,), 1, 10) for index in (1, 2)]
    sites = sites_for(current, [99, 99, 25], states={0: LOST})
    assert [move.reason for move in plan(current, sites, balance=False) if move.added] == [Reason.SPACE]

    sites[2] = replace(sites[2], room=replace(sites[2].room, leaving=10))
    assert not [move for move in plan(current, sites, balance=False) if move.added]


def test_nothing_moves_if_the_room_would_not_suffice() -> None:
    current = [PartitionAssignment(TOPIC, 0, (0, 1), 2, 30), PartitionAssignment(TOPIC, 1, (2,), 1, 10)]
    settled, awaiting_room = settle(current, [99, 99, 25], states={0: LOST})
    assert settled[1] == current[1]
    assert list(awaiting_room.values()) == [30]


def test_small_disks_receive_replicas_for_balance_only_up_to_80_percent() -> None:
    current, _ = settle(ring(48, 3, size=10), [5000] * 3 + [100] * 3)
    assert [held_bytes(current)[each] for each in (3, 4, 5)] == [80] * 3


def test_a_repair_tries_another_broker_and_another_zone_if_the_first_has_no_room() -> None:
    current, _ = settle(single(0, 1, 2, size=10), [99, 99, 99, 5, 99], zones=3, states={0: LOST})
    assert set(current[0].brokers) == {1, 2, 4}


def test_a_drain_waits_rather_than_give_up_a_zone() -> None:
    partition = single(0, 1, 2, size=10)
    current, awaiting_room = settle(partition, [99, 99, 99, 5, 99], zones=3, states={0: DRAINING})
    assert set(current[0].brokers) == {0, 1, 2}
    assert list(awaiting_room.values()) == [10]


def test_a_repair_that_no_broker_could_take_does_not_await_room() -> None:
    assert not settle(single(0, 1, 2, size=10), [99] * 3, states={0: LOST})[1]


def test_scarce_room_goes_to_a_lost_replica_before_a_draining_one() -> None:
    current = [PartitionAssignment(TOPIC, index, (0, 1, 2 + index), 3, 10) for index in range(2)]
    current, _ = settle(current, [99, 99, 10, 99, 15], states={2: DRAINING, 3: LOST})
    assert [set(partition.brokers) for partition in current] == [{0, 1, 2}, {0, 1, 4}]


def test_a_nearly_full_broker_gives_away_replicas_but_no_zone() -> None:
    current = ring(10, 3, size=10)
    relieved, _ = settle(current, [105, 999, 999, 999], zones=3)
    assert held_bytes(relieved)[0] <= 0.9 * 105

    # Broker 1 is alone in its zone.
    kept, _ = settle(current, [999, 105, 999, 999], zones=3)
    assert held_bytes(kept)[1] == 100


def test_a_lower_replication_factor_frees_the_fullest_disk() -> None:
    current = [replace(partition, factor=2) for partition in ring(6, 3, size=10)]
    moves = plan(current, sites_for(current, [999, 61, 999]), balance=False)
    assert not held_bytes(apply_moves(current, moves))[1]


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("first", range(0, 1000, 50))
def test_random_clusters_settle_without_overfilling_a_disk(first: int) -> None:
    for seed in range(first, first + 50):
        rng = Random(seed)
        count = rng.randint(4, 9)
        zones = rng.choice([1, 3])
        current = [
            replace(partition, size=int(2**30 * rng.lognormvariate(0, 1)))
            for partition in ring(rng.randint(4, 40), count - rng.randint(0, count - 3))
        ]
        current = apply_moves(current, plan(current, one_per_node(count, zones), balance=False))
        before = held_bytes(current)
        mean = before.total() // count
        capacities = [int((before[each] or mean) / rng.uniform(0.3, 0.89)) for each in range(count)]

        # Disks below 90 % cause no move that a cluster with unlimited disks would not make.
        balanced = apply_moves(current, plan(current, one_per_node(count, zones)))
        roomy = [int(max(1, held_bytes(balanced)[each]) / 0.89) + 1 for each in range(count)]
        assert plan(balanced, sites_for(balanced, roomy, zones=zones)) == []

        states = {rng.randrange(count): rng.choice([LOST, DRAINING])}
        after = held_bytes(settle(current, capacities, zones=zones, states=states)[0])
        assert all(after[each] <= 0.95 * capacities[each] for each in range(count)), seed


# -- copies in flight ----------------------------------------------------------------------------------------


def copying(target: DiskUsage):
    """Return a cluster in which partition 0 is being copied from broker 2 to broker 3, and in which broker 2
    drains, so that partition 1 has to move too. Each has 100 bytes.
    """
    state = image(5, (0, 1, 2), (0, 1, 2))
    drain(state, 2)
    observed = seen(state, size=100)
    state._set_partition(TOPIC_ID, 0, state.partition(TOPIC_ID, 0).altered(((0, 0), (1, 1), (7, 3))))
    led = {**observed.led, 0: LedPartitionRow(0, (0, 1, 2), 100, True)}
    disks = dict.fromkeys(range(5), DiskUsage(1000, 200, 0, is_measured=True)) | {3: target}
    return state, replace(observed, led=led, disk_usage=disks)


def assignments(state, observed, **policy):
    actions = decide(state, observed, 0, replace(POLICY, **policy))
    return {action.index: action for action in actions if isinstance(action, AssignReplicas)}


@pytest.mark.parametrize(
    ("target", "is_undone"),
    [
        (DiskUsage(110, 50, received=50, is_measured=True), False),
        (DiskUsage(100, 50, received=50, is_measured=True), True),
        (DiskUsage(110, 50, received=None, is_measured=True), False),
        (DiskUsage(50, 50, received=None, is_measured=True), True),
        (DiskUsage(), False),
    ],
    ids=["fits", "no longer fits", "fits on 1.8", "full on 1.8", "not measured"],
)
def test_a_copy_is_undone_if_it_can_no_longer_finish(target: DiskUsage, is_undone: bool) -> None:
    state, observed = copying(target)
    actions = assignments(state, observed, bytes_max=10)
    if is_undone:
        assert (actions[0].reason, actions[0].replicas) == (Reason.UNDO, ((0, 0), (1, 1), (2, 2)))
        # The stuck copy no longer uses up its source's limit.
        assert set(brokers(actions[1])) == {0, 1, 4}
    else:
        assert 1 not in actions
        assert 0 not in actions or actions[0].reason is not Reason.UNDO


def test_a_copy_to_a_draining_broker_is_undone() -> None:
    state, observed = copying(DiskUsage(1000, 0, 0, is_measured=True))
    drain(state, 3)
    assert assignments(state, observed)[0].reason is Reason.UNDO


def test_a_copy_in_flight_counts_in_full() -> None:
    state, observed = copying(DiskUsage(200, 1, received=1, is_measured=True))
    observed = replace(observed, disk_usage={**observed.disk_usage, 4: DiskUsage()})
    assert 1 not in assignments(state, observed)


def test_a_room_without_figures_has_no_limit() -> None:
    assert Room().fits(1 << 60, 0.8)


# -- other programs ------------------------------------------------------------------------------------------


def shedding_after(*reports: tuple[int, int, int]) -> bool:
    """Return whether a broker must shed replicas after these (time, held bytes, free bytes) reports."""
    watch = DiskWatch()
    for now_ms, held, free in reports:
        (disk,) = watch.update([0], {0: Load(held, free)}, now_ms).values()
    return disk.must_shed


def test_a_broker_sheds_at_once_if_its_own_data_has_grown() -> None:
    assert not shedding_after((0, 800, 200), (1000, 899, 101))
    assert shedding_after((0, 800, 200), (1000, 910, 90))


def test_a_broker_waits_ten_minutes_if_another_program_has_taken_the_space() -> None:
    spill = (0, 500, 500), (1000, 520, 10)
    assert not shedding_after(*spill, (SPILL_WAIT_MS, 520, 10))
    assert shedding_after(*spill, (SPILL_WAIT_MS + 1000, 520, 10))
    # A second spill begins a new wait.
    assert not shedding_after(
        *spill, (300_000, 520, 480), (400_000, 520, 10), (SPILL_WAIT_MS + 1000, 520, 10)
    )


def test_a_new_controller_waits_unless_it_sees_the_data_grow() -> None:
    assert not shedding_after((0, 950, 50), (1000, 951, 49))
    assert shedding_after((0, 950, 50), (1000, 970, 30))


def test_a_broker_that_misses_a_poll_keeps_its_last_known_disk() -> None:
    watch = DiskWatch()
    reported = watch.update([0, 1], {0: Load(10, 90)}, 0)
    assert watch.update([0, 1], {}, 1000) == reported
    assert not reported[1].is_measured
