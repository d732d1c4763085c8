"""The brokers' metrics match the operations that were performed."""

import logging
from collections.abc import Callable
from typing import Any

import pytest

from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.queues import custom_task_ids
from raftlog.model.time_status import PartitionTime, TimeStatus
from raftlog.model.worker_status import ProcessorSetup, WorkerReport
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_processors import ReportWorkerRequest
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.net.rpc_status import BrokerStatusRequest
from raftlog.state.metadata_commands import SetDraining
from raftlog.state.partition import PartitionState
from raftlog.telemetry import catalogue as c
from raftlog.telemetry.catalogue import BROKER_METRICS, Metric, Sample
from raftlog.telemetry.counters import Latency
from raftlog.telemetry.series_limit import limit_series
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World, batch
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld, begun
from tests.broker.queues.queue_kit import Worker, put
from tests.queues.queue_world import QueueWorld


class Watched:
    """Samples the metrics of one simulated broker."""

    def __init__(self, world: World, broker_id: int, series_max: int = 1000) -> None:
        self._world = world
        self._name = broker_name(broker_id)
        self._sampler = BrokerSampler(world.broker(broker_id), Latency(), series_max)

    def samples(self, *, refresh: bool = False) -> list[Sample]:
        """Return the current samples of all metrics."""

        async def look() -> list[Sample]:
            if refresh:
                await self._sampler.refresh()
            return self._sampler.sample(0.25)

        return self._world.cluster.run(look(), node=self._name)

    def values(self, metric: Metric, *, refresh: bool = False) -> dict[tuple[str, ...], float]:
        """Return the values of one metric, keyed by their tags."""
        return {
            tags: values[0]
            for found, values, tags in self.samples(refresh=refresh)
            if found is metric and len(values) == 1
        }

    def value(self, metric: Metric, *tags: str) -> float:
        """Return the value of one series."""
        return self.values(metric)[tags]


def wait(world: World, condition: Callable[[], bool]) -> None:
    """Run the simulation until the condition holds, checking it every 100 ms."""
    for _ in range(600):
        if condition():
            return
        world.loop.run_for(0.1)
    raise AssertionError("the condition did not become true within 60 s")


def stall(world: World, broker_id: int, seconds: float) -> None:
    """Stall a broker's disk for the given time."""

    async def begin() -> None:
        world.cluster.disks[broker_id].stall(seconds)

    world.cluster.run(begin(), node=broker_name(broker_id))


@pytest.mark.slow
def test_incoming_and_outgoing_traffic_is_counted_by_topic() -> None:
    with World(3) as world:
        leader = world.leader()
        watched = Watched(world, leader)
        connection = world.dial(leader)
        encoded = batch(b"a", b"b", b"c")
        world.written(connection, encoded)
        world.written(connection, batch(b"d"))
        assert world.fetched(connection) == [b"a", b"b", b"c", b"d"]
        samples = {(each.metric, each.tags): each.values for each in watched.samples(refresh=True)}
        assert samples[c.PRODUCED_RECORDS, (TOPIC,)] == (4,)
        assert samples[c.PRODUCED_BYTES, (TOPIC,)] == (len(encoded) + len(batch(b"d")),)
        assert samples[c.FETCHED_BYTES, (TOPIC,)][0] > len(encoded), (
            "the fetched bytes should include the frames' headers"
        )
        assert samples[c.PRODUCED_BATCHES, ()] == (2,)
        assert samples[c.FETCHES, ()] == (1,)
        assert len(samples[c.FETCH_SECONDS, ()]) == 1
        assert samples[c.LOOP_DELAY, ()] == (0.25,)
        assert samples[c.DISK_FREE, ()][0] > 0
        follower = Watched(world, (leader + 1) % 3)
        assert follower.value(c.PRODUCED_RECORDS, TOPIC) == 0


def test_memory_metrics_cover_the_process_and_its_cached_entries() -> None:
    with World(1) as world:
        watched, connection = Watched(world, 0), world.dial(0)
        before = watched.value(c.MEMORY, "entries")
        world.written(connection, batch(bytes(100_000)))
        assert 100_000 < watched.value(c.MEMORY, "entries") - before < 102_000
        with open("/proc/self/status") as status:
            resident = next(int(line.split()[1]) * 1024 for line in status if line.startswith("VmRSS"))
        assert watched.value(c.MEMORY, "process") == pytest.approx(resident, rel=0.1)


def test_a_duplicate_and_a_refused_batch_are_not_counted() -> None:
    with World(1) as world:
        watched, connection = Watched(world, 0), world.dial(0)
        encoded = batch(b"a", producer=7, sequence=0)
        assert world.written(connection, encoded) == world.written(connection, encoded)
        task = world.ask(connection, ProduceRequest([ProducePartition(world.topic_id, 0)]), (b"x" * 100,))
        world.until(task.done)
        assert task.exception() is not None
        assert watched.value(c.PRODUCED_RECORDS, TOPIC) == 1
        assert watched.value(c.REQUEST_ERRORS, "CorruptBatch") == 1
        assert watched.value(c.REQUEST_ERRORS, "Busy") == 0, (
            "the series should exist before the first such error"
        )


@pytest.mark.slow
def test_latency_is_from_append_to_commit() -> None:
    with World(3) as world:
        leader = world.leader()
        watched, connection = Watched(world, leader), world.dial(leader)
        watched.samples()
        stall(world, leader, 0.3)
        stall(world, (leader + 1) % 3, 0.3)
        world.written(connection, batch(b"a"))
        (seconds,) = (each.values for each in watched.samples() if each.metric is c.PRODUCE_SECONDS)
        assert len(seconds) == 1
        assert 0.2 < seconds[0] < 1.0
        assert [each.values for each in watched.samples() if each.metric is c.PRODUCE_SECONDS] == [[]]


@pytest.mark.slow
def test_a_latency_sample_is_dropped_when_leadership_is_lost() -> None:
    with World(3) as world:
        leader = world.leader()
        world.isolate(leader)
        task = world.produce(world.dial(leader), batch(b"a"))
        world.leader(but=leader)
        world.until(task.done)
        task.exception()
        replica = world.replica(leader)
        assert replica._latency_sample == (0, 0.0)
        world.cluster.network.heal()
        world.until(lambda: world.committed(leader) == world.committed((leader + 1) % 3))


@pytest.mark.slow
def test_replicas_leaders_and_leader_changes_are_counted() -> None:
    with World(3, partitions=4) as world:
        for partition in range(4):
            world.leader(partition)
        watched = [Watched(world, each) for each in range(3)]
        assert [each.value(c.REPLICAS) for each in watched] == [4, 4, 4]
        assert sum(each.value(c.LEADERS) for each in watched) == 5, (
            "there should be leaders for four partitions and the metadata group"
        )
        assert sum(each.value(c.ELECTIONS) for each in watched) == 5
        assert sum(each.value(c.LEADERSHIPS_LOST) for each in watched) == 0
        leader = world.leader()
        world.isolate(leader)
        world.leader(but=leader)
        wait(world, lambda: watched[leader].value(c.LEADERS) == 0)
        lost = watched[leader].value(c.LEADERSHIPS_LOST)
        assert lost >= 1
        others = [each for number, each in enumerate(watched) if number != leader]
        wait(world, lambda: sum(each.value(c.LEADERS) for each in others) == 5)
        assert sum(each.value(c.ELECTIONS) for each in watched) == 5 + lost


def test_a_drained_broker_counts_a_replica_while_it_is_a_metadata_voter() -> None:
    with World(3, replication=1) as world:
        drained = [each for each in range(3) if each != world.leader()]
        watched = Watched(world, drained[0])
        assert watched.value(c.REPLICAS) == 0
        for broker_id in drained:
            work = world.broker(0).metadata.call(SetDraining(broker_id, True))
            world.cluster.run(work, node=broker_name(0))
        # The broker may apply its own drain a moment after the leader has responded.
        world.loop.run_until(lambda: world.broker(drained[0]).image.brokers[drained[0]].draining, 30)
        seen: list[float] = []
        wait(world, lambda: seen.append(watched.value(c.REPLICAS)) or seen[-1] == 0)  # type: ignore[func-returns-value]
        assert seen[0] == 1
        assert drained[0] not in world.broker(drained[0]).metadata.replica.voting_brokers


def test_under_replicated_and_leaderless_partitions_are_counted() -> None:
    with World(3) as world:
        leader = world.leader()
        connection = world.dial(leader)
        watched = Watched(world, leader)
        led = watched.value(c.LEADERS)
        assert watched.value(c.UNDER_REPLICATED) == 0
        for _ in range(5):  # A follower that lags only briefly does not count as under-replicated.
            world.loop.run_for(0.1)
            # A majority has the record now, but the third replica may not.
            world.written(connection, batch(b"a"))
            assert watched.value(c.UNDER_REPLICATED) == 0
        away, other = ((leader + each) % 3 for each in (1, 2))
        world.cluster.kill_broker(away)
        world.until(lambda: not world.broker(leader).peers.is_up(away))
        wait(world, lambda: watched.value(c.LEADERS) >= led)
        assert watched.value(c.UNDER_REPLICATED) == watched.value(c.LEADERS)
        survivor = Watched(world, other)
        world.cluster.kill_broker(leader)
        wait(world, lambda: survivor.value(c.LEADERLESS) == 2)
        assert survivor.value(c.OUT_OF_SERVICE) == 0


@pytest.mark.slow
def test_a_stalled_follower_counts_as_missing_although_it_is_up() -> None:
    with World(3) as world:
        leader = world.leader()
        connection, watched = world.dial(leader), Watched(world, leader)
        stall(world, (leader + 1) % 3, 3.0)
        world.written(connection, batch(b"a"))
        watched.samples()
        assert watched.value(c.UNDER_REPLICATED) >= 1, (
            "the partition should be under-replicated, because the stalled follower still lacks a record "
            "that was committed before the previous sample"
        )
        world.loop.run_for(5.0)
        assert watched.value(c.UNDER_REPLICATED) == 0


def test_pending_work_is_visible_while_it_waits() -> None:
    with World(1) as world:
        watched, connection = Watched(world, 0), world.dial(0)
        assert watched.value(c.JOURNAL_AGE) == 0
        reading = world.ask(connection, world.fetch_request(0, wait_ms=30_000))
        world.loop.run_for(0.1)
        assert watched.value(c.WAITING_FETCHES) == 1
        stall(world, 0, 0.5)
        writing = world.produce(connection, batch(b"a"))
        world.loop.run_for(0.3)
        assert watched.value(c.JOURNAL_BYTES) > 0
        assert 0.2 < watched.value(c.JOURNAL_AGE) < 0.5
        assert watched.value(c.UNCOMMITTED) == 1
        assert watched.value(c.REQUEST_BYTES) > 0
        assert watched.value(c.CONNECTIONS, "client") >= 1
        world.answer(writing)
        world.answer(reading)
        assert watched.value(c.WAITING_FETCHES) == watched.value(c.UNCOMMITTED) == 0
        assert watched.value(c.JOURNAL_BYTES) == watched.value(c.REQUEST_BYTES) == 0


def test_a_hanging_disk_does_not_block_metrics() -> None:
    with World(1) as world:
        watched, connection = Watched(world, 0), world.dial(0)
        stall(world, 0, 20)
        writing = world.produce(connection, batch(b"a"))
        assert watched.values(c.JOURNAL_AGE, refresh=True)[()] > 0.5
        world.answer(writing)


@pytest.mark.slow
def test_transactions_are_counted_by_their_coordinator() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        coordinator = world.leader_at(world.transaction_place)
        watched = Watched(world, coordinator)
        assert watched.value(c.OPEN_TRANSACTIONS) == 1
        after = world.end(me)
        world.until_state("complete_commit")
        world.enlist(after)
        world.enlist(after, partitions=(1,))
        world.end(after, commit=False)
        world.until_state("complete_abort")
        counted = {
            outcome: watched.value(c.TRANSACTIONS, outcome) for outcome in ("begun", "committed", "aborted")
        }
        assert counted == {"begun": 2, "committed": 1, "aborted": 1}
        assert watched.value(c.OPEN_TRANSACTIONS) == 0


@pytest.mark.slow
def test_a_new_coordinator_counts_nothing_twice() -> None:
    with CoordinatedWorld(partitions=2) as world:
        me = begun(world)
        first = world.leader_at(world.transaction_place)
        world.isolate(first)
        second = world.leader_at(world.transaction_place, but=first)
        watched = Watched(world, second)
        before = watched.value(c.TRANSACTIONS, "begun")
        assert watched.value(c.OPEN_TRANSACTIONS) == 1
        world.cluster.network.heal()
        world.end(me)
        world.until_state("complete_commit")
        assert watched.value(c.TRANSACTIONS, "begun") == before
        assert watched.value(c.TRANSACTIONS, "committed") == 1


@pytest.mark.slow
def test_lag_is_the_end_offset_minus_the_committed_offset() -> None:
    with CoordinatedWorld(partitions=2) as world:
        for partition in range(2):
            leader = world.dial(world.leader(partition))
            world.written(leader, batch(*[b"x"] * 10), partition)
        world.commit(3)
        world.commit(10, partition=1)
        watched = Watched(world, world.leader_at(world.group_place))
        lag = {(GROUP, TOPIC, "0"): 7, (GROUP, TOPIC, "1"): 0}
        wait(world, lambda: watched.values(c.GROUP_LAG, refresh=True) == lag)
        world.commit(9)
        samples = watched.samples(refresh=True)
        assert Sample(c.GROUP_LAG, (1,), (GROUP, TOPIC, "0")) in samples
        assert Sample(c.CONSUMED_RECORDS, (6,), (GROUP, TOPIC)) in samples
        other = Watched(world, (world.leader_at(world.group_place) + 1) % 3)
        assert other.values(c.GROUP_LAG, refresh=True) == {}, (
            "only the group's coordinator should report its lag"
        )


@pytest.mark.slow
def test_lag_includes_partitions_without_a_committed_offset() -> None:
    with CoordinatedWorld(partitions=2) as world:
        for partition in range(2):
            world.written(world.dial(world.leader(partition)), batch(*[b"x"] * 10), partition)
        world.commit(3)
        watched = Watched(world, world.leader_at(world.group_place))
        lag = {(GROUP, TOPIC, "0"): 7, (GROUP, TOPIC, "1"): 10}
        wait(world, lambda: watched.values(c.GROUP_LAG, refresh=True) == lag)
        world.commit(4)
        assert Sample(c.CONSUMED_RECORDS, (1,), (GROUP, TOPIC)) in watched.samples(refresh=True)


@pytest.mark.slow
def test_lag_of_partitions_on_other_brokers_is_fetched_from_them() -> None:
    """Each partition has one replica among five brokers, so the group's coordinator lacks some of them."""
    with CoordinatedWorld(5, partitions=5, replication=1) as world:
        for partition in range(5):
            leader = world.dial(world.leader(partition))
            world.written(leader, batch(*[b"x"] * (partition + 1)), partition)
            world.commit(1, partition=partition)
        coordinator = world.leader_at(world.group_place)
        watched = Watched(world, coordinator)
        lag = watched.values(c.GROUP_LAG, refresh=True)
        assert lag == {(GROUP, TOPIC, str(partition)): partition for partition in range(5)}
        away = next(each for each in range(5) if world.leader(each) != coordinator)
        gone = {each for each in range(5) if world.leader(each) == world.leader(away)}
        world.isolate(world.leader(away))
        wait(world, lambda: len(watched.values(c.GROUP_LAG, refresh=True)) == 5 - len(gone))


@pytest.mark.slow
def test_series_above_the_limit_are_aggregated() -> None:
    with CoordinatedWorld(partitions=4) as world:
        for partition in range(4):
            world.written(world.dial(world.leader(partition)), batch(b"x", b"y"), partition)
            world.commit(0, partition=partition)
        world.pass_time(1.0)  # Wait until the followers know the end offsets too.
        watched = Watched(world, world.leader_at(world.group_place), series_max=3)
        assert watched.values(c.GROUP_LAG, refresh=True) == {(GROUP, TOPIC, "*"): 8}


@pytest.mark.slow
@pytest.mark.parametrize("lag", [0, 1])
def test_a_merged_lag_of_zero_does_not_hide_an_offline_partition(lag: int) -> None:
    with CoordinatedWorld(5, partitions=5, replication=1) as world:
        for partition in range(5):
            world.written(world.dial(world.leader(partition)), batch(b"x"), partition)
            world.commit(1 - lag, partition=partition)
        coordinator = world.leader_at(world.group_place)
        watched = Watched(world, coordinator, series_max=2)
        assert watched.values(c.GROUP_LAG, refresh=True) == {(GROUP, TOPIC, "*"): 5 * lag}

        leaders = [world.leader(partition) for partition in range(5)]
        lost = next(broker for broker in leaders if broker != coordinator)
        world.cluster.kill_broker(lost)
        expected = {(GROUP, TOPIC, "*"): 5 - leaders.count(lost)} if lag else {}
        assert watched.values(c.GROUP_LAG, refresh=True) == expected


@pytest.mark.slow
def test_a_replica_without_a_leader_gives_no_lag() -> None:
    with CoordinatedWorld(5, partitions=5, replication=2) as world:
        for partition in range(5):
            world.written(world.dial(world.leader(partition)), batch(b"x"), partition)
            world.commit(0, partition=partition)
        coordinator = world.leader_at(world.group_place)
        watched = Watched(world, coordinator)
        rows = world.broker(coordinator).image.topics[TOPIC].partitions
        holders = [{broker for _, broker in row.replicas} for row in rows]
        remote = next(index for index in range(5) if coordinator not in holders[index])

        # The other replica still responds, but cannot be elected alone.
        world.cluster.kill_broker(world.leader(remote))
        lags = watched.values(c.GROUP_LAG, refresh=True)
        assert lags
        assert (GROUP, TOPIC, str(remote)) not in lags


@pytest.mark.slow
def test_the_lag_is_not_taken_from_a_follower_that_is_behind() -> None:
    with CoordinatedWorld(partitions=3) as world:
        coordinator = world.leader_at(world.group_place)
        partition = next(each for each in range(3) if world.leader(each) != coordinator)
        world.commit(0, partition=partition)
        leader = world.dial(world.leader(partition))
        follower = world.replica(coordinator, partition)

        stall(world, coordinator, 30)
        for _ in range(40):
            world.written(leader, batch(b"x" * 500_000), partition)
        lags = Watched(world, coordinator).values(c.GROUP_LAG, refresh=True)
        assert follower.committed_offset < 40
        assert lags[GROUP, TOPIC, str(partition)] == 40


def test_a_queue_without_workers_counts_neither_markers_nor_delayed_tasks_as_waiting() -> None:
    async def put_in_transaction(log) -> None:
        async with log.producer(transactional_id="t") as producer, producer.transaction() as txn:
            await txn.send(TOPIC, b"due")

    with QueueWorld(1) as world:
        world.put(b"late", delay=3600)
        world.use(put_in_transaction)
        world.loop.run_for(1)
        tasks = Watched(world, 0).values(c.QUEUE_TASKS, refresh=True)
        assert {state: count for (*_, state), count in tasks.items()} == {
            "waiting": 1,
            "running": 0,
            "delayed": 1,
        }


@pytest.mark.slow
def test_tasks_of_queues_are_counted() -> None:
    with World(3) as world:
        leader = world.leader()
        watched = Watched(world, leader)
        put(world, leader, 6)
        ann = Worker(world, leader, "ann", limit_ms=500)
        assert ann.take(4).taken == [0, 1, 2, 3]
        ann.settle(0, returned=[(1, 1, 60_000)])
        queue = TOPIC, "workers"
        assert watched.values(c.QUEUE_TASKS) == {
            (*queue, "waiting"): 2,
            (*queue, "running"): 2,
            (*queue, "delayed"): 1,
        }
        assert watched.value(c.QUEUE_FINISHED, *queue) == 1
        world.loop.run_for(1)
        assert watched.values(c.QUEUE_FAILED) == {
            (*queue, "error"): 1,
            (*queue, "time"): 2,
            (*queue, "worker"): 0,
        }


def test_partitions_that_forget_task_ids_early_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PartitionState, "PRODUCERS_MAX", 3)
    with QueueWorld(1) as world:
        watched = Watched(world, 0)
        monkeypatch.setattr(custom_task_ids, "_IN_FLIGHT_HEADROOM", 1)
        for number in range(3):
            world.put(b"x", id=f"id-{number}")
            assert watched.values(c.QUEUE_FORGETTING_IDS) == {(TOPIC,): int(number == 2)}
        staged = world.replica(0).staged
        assert not custom_task_ids.forgets_ids_early(staged, 2**62), (
            "task ids that have already expired should not be reported as forgotten too early"
        )


def test_dead_letters_are_counted_under_the_name_of_their_queue() -> None:
    with World(1) as world:
        world.create(f"{TOPIC}.dead")
        watched = Watched(world, 0)
        assert watched.values(c.DEAD_LETTERS, refresh=True) == {(TOPIC, ""): 0}
        letters = ProducePartition(world.broker(0).image.topics[f"{TOPIC}.dead"].topic_id, 0)
        world.call(world.dial(0), ProduceRequest([letters]), (batch(b"a", b"b"),))
        assert watched.values(c.DEAD_LETTERS, refresh=True) == {(TOPIC, ""): 2}


def test_every_metric_of_the_catalogue_is_sampled_and_no_other() -> None:
    with CoordinatedWorld(partitions=1) as world:
        connection = world.dial(world.leader())
        world.written(connection, batch(b"a"))
        world.commit(0)
        Worker(world, world.leader(), "ann").take()
        world.create(f"{TOPIC}.dead")
        time = TimeStatus([PartitionTime(0, 1_000)])
        report = ReportWorkerRequest(
            GROUP,
            "w",
            ProcessorSetup((TOPIC,)),
            WorkerReport("waiting", error="OSError", state_entries=1),
            time,
        )
        for broker_id in world.cluster.brokers:
            world.call(world.dial(broker_id), report)
        found = {
            each.metric
            for broker_id in world.cluster.brokers
            for each in Watched(world, broker_id).samples(refresh=True)
        }
        # These need a table's pipeline, and are tested in tests/client/admin/test_wrong_results.py.
        found |= {c.TABLE_FINDING, c.TOMBSTONE_EXPIRY}
        assert found == set(BROKER_METRICS)


def test_merged_ages_are_not_added_up() -> None:
    samples = [Sample(c.GROUP_STALLED, (seconds,), ("lost", str(seconds))) for seconds in (10, 30, 20)]
    assert limit_series(samples, 2) == [Sample(c.GROUP_STALLED, (30,), ("lost", "*"))]


def test_a_broker_reports_its_totals_in_its_status() -> None:
    with World(1) as world:
        connection = world.dial(0)
        world.written(connection, batch(b"a", b"b"))
        answer, _ = world.call(connection, BrokerStatusRequest([]))
        assert answer.totals["records_in"] == 2
        assert answer.totals["elections_won"] == 2
        world.call(connection, MetadataRequest())


@pytest.mark.slow
def test_alert_worthy_events_are_logged_with_their_fields(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO, "raftlog"), World(3) as world:
        leader = world.leader()
        world.isolate(leader)
        world.leader(but=leader)
        world.until(lambda: bool(events(caplog, "leader_lost", TOPIC)))
        won = events(caplog, "leader_won", TOPIC)
        assert len(won) == 2
        assert won[0]["broker"] == leader
        assert won[1]["term"] > won[0]["term"]
        (lost,) = events(caplog, "leader_lost", TOPIC)
        assert (lost["broker"], lost["partition"], lost["led_term"]) == (leader, 0, won[0]["term"])
        assert len(events(caplog, "broker_started")) == 3


def events(caplog: pytest.LogCaptureFixture, name: str, topic: str | None = None) -> list[dict[str, Any]]:
    """Return the fields of every logged event with this name."""
    return [
        record.__dict__["fields"]
        for record in caplog.records
        if getattr(record, "event", None) == name
        and (topic is None or record.__dict__["fields"].get("topic") == topic)
    ]
