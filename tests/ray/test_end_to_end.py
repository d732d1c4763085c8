"""Tests producing and consuming on a real Ray cluster, from the driver, from tasks and from actors."""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import ray
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm
from ray_nodes import values_of
from waiting import PATIENCE_S, until

import raftlog
from raftlog.client.cluster.io_thread import io_thread
from raftlog.client.cluster.producer_id_pool import process_pool
from raftlog.client.producer.delivery import BatchDelivery, Completion
from raftlog.errors import AuthenticationFailed, NotRunning, PermissionDenied, TopicExists
from tests.security.tokens import sign_token


def test_running_cluster_keeps_its_original_settings(
    log: raftlog.Log, cluster_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    for settings in ({}, {"brokers": 3}):
        assert raftlog.start(cluster_name, **settings).cluster_id == log.cluster_id
    assert caplog.text == ""
    raftlog.start(cluster_name, brokers=3, replace_after=600)
    assert f"with replace_after=30.0: use `raftlog restart --cluster {cluster_name}`" in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux schedules by session")
def test_brokers_do_not_share_a_session_with_programs_that_could_starve_them(log: raftlog.Log) -> None:
    for broker in log.describe_cluster().brokers:
        assert os.getsid(broker.pid) == os.getpgid(broker.pid) == broker.pid


def test_the_driver_produces_and_consumes(log: raftlog.Log) -> None:
    log.create_topic("driver", partitions=3)
    with log.producer() as producer:
        deliveries = [producer.send("driver", b"value-%d" % n, key=b"key-%d" % (n % 7)) for n in range(300)]
    offsets = {(d.result().partition, d.result().offset) for d in deliveries}
    assert len(offsets) == 300
    with log.consumer("driver") as consumer:
        records = list(consumer.records(until="end"))
    assert sorted(record.value for record in records) == sorted(b"value-%d" % n for n in range(300))
    assert {(record.partition, record.offset) for record in records} == offsets
    for key in {record.key for record in records}:
        mine = [record for record in records if record.key == key]
        assert len({record.partition for record in mine}) == 1, (
            "records with the same key should be in one partition"
        )
        numbers = [int(record.value.split(b"-")[1]) for record in mine]
        assert numbers == sorted(numbers), "records with the same key should be in send order"


def test_a_handle_in_a_task_fails_with_advice_in_the_last_line(log: raftlog.Log) -> None:
    log.create_topic("handles")

    @ray.remote(num_cpus=0)
    def work(_: object) -> None: ...

    with log.producer() as producer, log.consumer("handles", group="of-handles") as consumer:

        @ray.remote(num_cpus=0)
        def captures() -> None:
            producer.send("handles", b"x")

        for call, made in (
            (lambda: work.remote(producer), "log.producer"),
            (lambda: work.remote({"in": [consumer]}), "log.consumer"),
            (lambda: ray.put(producer), "log.producer"),
            (captures.remote, "log.producer"),
        ):
            with pytest.raises(Exception) as raised:  # noqa: PT011 - whatever Ray makes of it
                call()
            lines = "".join(traceback.format_exception(raised.value)).splitlines()
            # After the error, pickle adds notes that say where it has found the handle.
            *_, last = (line for line in lines if not line.startswith("when serializing"))
            assert f"pass the Log instead, and call {made}" in last


def test_tasks_and_actors_find_the_cluster_by_its_name(log: raftlog.Log, cluster_name: str) -> None:
    log.create_topic("tasks", partitions=2)

    @ray.remote(num_cpus=0)
    def produce(name: str, worker: int) -> list[int]:
        with raftlog.connect(name).producer() as producer:
            return [
                producer.send("tasks", b"%d:%d" % (worker, n), partition=worker % 2).result(PATIENCE_S).offset
                for n in range(20)
            ]

    @ray.remote(num_cpus=0)
    class Reader:
        def __init__(self, log: raftlog.Log) -> None:
            self._log = log  # A Log can be pickled.

        def read(self) -> list[bytes]:
            with self._log.consumer("tasks") as consumer:
                return [record.value for record in consumer.records(until="end")]

    offsets = ray.get([produce.remote(cluster_name, worker) for worker in range(2)], timeout=PATIENCE_S)
    assert [sorted(one) for one in offsets] == [list(range(20)), list(range(20))]
    values = ray.get(Reader.remote(log).read.remote(), timeout=PATIENCE_S)
    assert sorted(values) == sorted(b"%d:%d" % (worker, n) for worker in range(2) for n in range(20))


def test_short_tasks_use_one_producer_id_per_worker_process(log: raftlog.Log) -> None:
    log.create_topic("short-tasks", partitions=1)

    @ray.remote(num_cpus=0.5)
    def produce(log: raftlog.Log, number: int) -> tuple[int, list[int]]:
        with log.producer() as producer:
            producer.send("short-tasks", b"%d" % number).result(PATIENCE_S)
        left = process_pool(log.describe_cluster().cluster_id)._free
        return os.getpid(), [lease.identity[0] for lease in left]

    taken: dict[int, set[int]] = {}
    for process, ids in ray.get([produce.remote(log, number) for number in range(60)], timeout=PATIENCE_S):
        taken.setdefault(process, set()).update(ids)
    assert len(taken) < 20, "the tasks should have shared a few worker processes"
    assert {len(ids) for ids in taken.values()} == {1}
    assert len(set.union(*taken.values())) == len(taken), "two processes share a producer id"
    with log.consumer("short-tasks") as consumer:
        values = [record.value for record in consumer.records(until="end")]
    assert sorted(values) == sorted(b"%d" % number for number in range(60))


def test_what_a_task_sent_before_it_returned_is_delivered(log: raftlog.Log) -> None:
    """The task neither closes its producer nor waits for the delivery."""
    log.create_topic("left-behind")

    @ray.remote(num_cpus=0.5)
    def report(log: raftlog.Log, number: int) -> None:
        log.producer(linger_ms=1000).send("left-behind", b"%d" % number)

    ray.get([report.remote(log, number) for number in range(50)], timeout=PATIENCE_S)
    values: list[bytes] = []
    with log.consumer("left-behind") as consumer:
        while len(values) < 50 and (records := consumer.poll(timeout=PATIENCE_S)):
            values += [record.value for record in records]
        values += [record.value for record in consumer.records(until="end")]
    assert sorted(map(int, values)) == list(range(50))


def test_a_task_that_is_cancelled_while_it_sends_leaves_whole_batches(log: raftlog.Log) -> None:
    """The cancelled task's records must be readable without duplicates, and so must the records
    after them.
    """
    log.create_topic("cancelled")

    @ray.remote(num_cpus=0, max_retries=0)
    def produce(log: raftlog.Log, task: int) -> None:
        with log.producer(linger_ms=1) as producer:
            for number in range(10**9):
                producer.send("cancelled", b"%d %d" % (task, number))

    for task in range(4):
        with log.consumer("cancelled") as consumer:
            consumer.seek_to_end()
            sending = produce.remote(log, task)
            assert consumer.poll(timeout=PATIENCE_S)

        def has_ended(sending: ray.ObjectRef = sending) -> bool:
            # Cancel repeatedly, because Python drops an interrupt that arrives during garbage collection.
            ray.cancel(sending)
            return bool(ray.wait([sending], timeout=1.0)[0])

        until("the task is cancelled", has_ended)
        with pytest.raises(ray.exceptions.TaskCancelledError):
            ray.get(sending, timeout=PATIENCE_S)
    with log.producer() as producer:
        producer.send("cancelled", b"4 0")
    found: dict[int, list[int]] = {}
    with log.consumer("cancelled") as consumer:
        for record in consumer.records(until="end"):
            task, number = map(int, record.value.split())
            found.setdefault(task, []).append(number)
    assert list(found) == list(range(5))
    for numbers in found.values():
        assert numbers == list(range(len(numbers))), (
            "the records should be in send order, without gaps or duplicates"
        )


def test_start_attaches_to_a_running_cluster(log: raftlog.Log, cluster_name: str) -> None:
    again = raftlog.start(cluster_name)
    assert again.describe_cluster().cluster_id == log.describe_cluster().cluster_id
    assert len(again.describe_cluster().brokers) == 3


def test_brokers_leave_every_cpu_to_the_users_work(log: raftlog.Log) -> None:
    @ray.remote(num_cpus=1)
    class Training:
        def there(self) -> bool:
            return True

    everywhere = [Training.remote() for _ in range(int(ray.cluster_resources()["CPU"]))]
    assert all(ray.get([each.there.remote() for each in everywhere], timeout=PATIENCE_S))


def test_connecting_to_a_missing_cluster_names_it_in_the_error(ray_session: None) -> None:
    with pytest.raises(NotRunning, match="nobody"):
        raftlog.connect("nobody", timeout=1.0)


def test_a_topic_is_created_once(log: raftlog.Log) -> None:
    log.create_topic("once", partitions=2)
    with pytest.raises(TopicExists, match="once"):
        log.create_topic("once")
    log.create_topic("once", exist_ok=True)
    description = log.describe_topic("once")
    assert [len(partition.replicas) for partition in description.partitions] == [3, 3]


def test_five_thousand_pending_refs_do_not_block_other_producers(log: raftlog.Log) -> None:
    """Brokers keep responding while the refs are pending, and every ref resolves to its
    acknowledged offset.
    """
    log.create_topic("refs", partitions=3)
    with log.producer(linger_ms=60_000) as producer:
        deliveries = [producer.send("refs", b"%d" % n) for n in range(5000)]
        refs: list[Any] = [delivery.ref for delivery in deliveries]
        with log.producer(linger_ms=0) as other:
            other.send("refs", b"meanwhile").result(PATIENCE_S)
        assert not any(delivery.done() for delivery in deliveries)
        producer.flush()
        resolved = ray.get(refs, timeout=PATIENCE_S)
    assert resolved == [delivery.result() for delivery in deliveries]
    assert len({(one.partition, one.offset) for one in resolved}) == 5000


def test_delivery_ref_can_be_passed_to_a_task(log: raftlog.Log) -> None:
    log.create_topic("ref-task")

    @ray.remote(num_cpus=0)
    def offset_of(metadata: raftlog.RecordMetadata) -> int:
        return metadata.offset

    with log.producer() as producer:
        assert ray.get(offset_of.remote(producer.send("ref-task", b"x").ref), timeout=PATIENCE_S) == 0


def test_ref_of_send_batch_resolves_to_its_result(log: raftlog.Log) -> None:
    log.create_topic("batch-refs", partitions=3)
    keys = [b"%d" % n for n in range(100)]

    @ray.remote(num_cpus=0)
    def count(ranges: list[raftlog.BatchRange]) -> int:
        return sum(each.count for each in ranges)

    with log.producer() as producer:
        pending = producer.send_batch("batch-refs", keys, keys)
        assert ray.get(count.remote(pending.ref), timeout=PATIENCE_S) == 100
        finished = producer.send_batch("batch-refs", keys, keys)
        assert finished.result() == ray.get(finished.ref, timeout=PATIENCE_S)
        assert ray.get(producer.send_batch("batch-refs", []).ref, timeout=PATIENCE_S) == []


@pytest.mark.usefixtures("log")
def test_refs_of_very_many_pending_batches_resolve_or_fail() -> None:
    """During an outage, more batches are in flight than an actor runs calls at once by default."""
    batches = [Completion("t", 0, io_thread().loop) for _ in range(1200)]
    refs: list[Any] = [BatchDelivery([each]).ref for each in batches]
    for offset, batch in enumerate(batches):
        batch.complete(offset, None if offset else raftlog.errors.DeliveryTimeout("no leader"))
        batch.run_callbacks()
    assert [each.base_offset for (each,) in ray.get(refs[1:], timeout=PATIENCE_S)] == [*range(1, 1200)]
    with pytest.raises(raftlog.errors.DeliveryTimeout, match="no leader"):
        ray.get(refs[0], timeout=PATIENCE_S)


def make_attempts() -> Callable[[raftlog.Log], dict[str, str]]:
    """Return a function that tries several operations and returns the outcome of each. It is local so that it
    is pickled by value, because workers cannot import this module.
    """

    def attempts(mine: raftlog.Log) -> dict[str, str]:
        def write_and_read(topic: str) -> str:
            with mine.producer() as producer:
                producer.send(topic, b"mine").result(600)
            with mine.consumer(topic) as consumer:
                return str(b"mine" in [record.value for record in consumer.records(until="end")])

        def outcome(work: Callable[[], object]) -> str:
            try:
                return str(work())
            except PermissionDenied as error:
                return f"{error.details['principal']} may not"

        return {
            "its topics": outcome(mine.topics),
            "billed": outcome(lambda: write_and_read("billed")),
            "payroll": outcome(lambda: write_and_read("payroll")),
            "a new topic": outcome(lambda: mine.create_topic("new")),
            "a new user": outcome(lambda: mine.add_user("eve", "secret")),
        }

    return attempts


def test_tasks_and_actors_with_a_token_have_its_users_permissions(
    log: raftlog.Log, cluster_name: str, tmp_path: Path
) -> None:
    """Tasks and actors get only that user's permissions. This holds on both transports, and whether they
    receive the token or a logged-in Log.
    """
    for name in ("billed", "payroll"):
        log.create_topic(name)
        with log.producer() as producer:
            producer.send(name, b"before").result(PATIENCE_S)
    key, keys, attempts = ec.generate_private_key(ec.SECP256R1()), tmp_path / "keys.json", make_attempts()
    keys.write_text(f'{{"keys": [{ECAlgorithm.to_jwk(key.public_key())}]}}')

    def token_of(user: str) -> str:
        claims = {"sub": user, "aud": "raftlog", "exp": time.time() + 24 * 3600}
        return sign_token(claims, key)

    @ray.remote(num_cpus=0)
    def attempt(token: str, transport: str) -> dict[str, str]:
        with raftlog.connect(cluster_name, token=token, transport=transport) as mine:  # type: ignore[arg-type]
            return attempts(mine)

    @ray.remote(num_cpus=0)
    class Clerk:
        def __init__(self, mine: raftlog.Log) -> None:
            self._log = mine

        def work(self) -> dict[str, str]:
            return attempts(self._log)

    def expected(user: str, **allowed: str) -> dict[str, str]:
        refused = dict.fromkeys(["billed", "payroll", "a new topic", "a new user"], f"User:{user} may not")
        return {"its topics": "[]", **refused, **allowed}

    settings = {"oauth_keys": str(keys), "oauth_audience": "raftlog", "login": "required"}
    log.alter_security(settings)
    log.allow("ann", ["read", "write"], "topic", "billed")
    try:
        of_ann = expected("ann", billed="True") | {"its topics": "['billed']"}
        for transport in ("streams", "actor"):
            assert ray.get(attempt.remote(token_of("ann"), transport), timeout=PATIENCE_S) == of_ann
        with raftlog.connect(cluster_name, token=token_of("ann")) as mine:
            clerk = Clerk.remote(mine)
            assert ray.get(clerk.work.remote(), timeout=PATIENCE_S) == of_ann
            ray.kill(clerk)
        assert ray.get(attempt.remote(token_of("bob"), "streams"), timeout=PATIENCE_S) == expected("bob")
        with pytest.raises(AuthenticationFailed, match="not accepted"):
            ray.get(attempt.remote(token_of("ann")[:-4], "streams"), timeout=PATIENCE_S)
        assert values_of(log, "payroll") == [b"before"]
    finally:
        log.remove_acls(log.describe_security().acls, allow_everything=True)
        log.alter_security(dict.fromkeys(settings))
