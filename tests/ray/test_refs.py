"""A delivery's ``ref`` gives the same outcome as its ``result()``, on one shared Ray cluster."""

import asyncio
import itertools
import os
import signal
import threading
import warnings
from contextlib import contextmanager
from pathlib import Path

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from ray_nodes import RayNodes, attached_to, local_ray
from waiting import PATIENCE_S, until

import raftlog
from raftlog import errors
from raftlog.actors import promises, ray_internals
from raftlog.testing import LocalCluster

NAME = "refs"
SENDS = {
    "send": lambda producer, topic: producer.send(topic, bytes(5000)),
    "send_batch": lambda producer, topic: producer.send_batch(topic, [bytes(5000)] * 3),
}
ATTRIBUTES = ("message", "details", "hint", "indeterminate", "retriable", "abortable", "fatal")


@pytest.fixture(scope="module")
def log(ray_session, tmp_path_factory):
    with raftlog.start(NAME, brokers=1, data_dir=str(tmp_path_factory.mktemp("data"))) as log:
        yield log
    raftlog.shutdown(NAME, force=True)


@contextmanager
def stalled_broker():
    broker = ray.get_actor(f"{NAME}:broker-0", namespace="raftlog")
    pid = ray.get(broker.__ray_call__.remote(lambda _: os.getpid()), timeout=PATIENCE_S)
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


# -- the ways to wait, and the outcomes ----------------------------------------------------------------------


@ray.remote(num_cpus=0)
def echo(value):
    return value


@ray.remote(num_cpus=0)
def delete_topic(log, topic):
    """Delete a topic in another process, so that only the broker can reject this one's records."""
    log.delete_topic(topic)


def with_ray_wait(ref):
    (ready,), _ = ray.wait([ref], timeout=PATIENCE_S)
    return ray.get(ready)


def with_await(ref):
    async def wait():
        return await ref

    return asyncio.run(wait())


WAITS = {
    "ray.get": lambda ref: ray.get(ref, timeout=PATIENCE_S),
    "ray.wait": with_ray_wait,
    "await": with_await,
    "argument": lambda ref: ray.get(echo.remote(ref), timeout=PATIENCE_S),
}


def described(wait):
    """Return the result of a wait, or the class and the attributes of its error."""
    try:
        return wait()
    except errors.RaftlogError as error:
        own_class = next(each for each in type(error).__mro__ if each.__module__ == errors.__name__)
        return own_class, {name: getattr(error, name) for name in ATTRIBUTES}


@pytest.fixture(scope="module")
def deliveries(log):
    """Return a delivery for each way to send, outcome, and moment at which its ref was taken."""
    found = {}

    def send_all(producer, topic, outcome):
        for how, send in SENDS.items():
            found[how, outcome, "pending"] = send(producer, topic)
            found[how, outcome, "pending"].ref  # noqa: B018
            found[how, outcome, "done"] = send(producer, topic)

    settings = {"compression": "none", "linger_ms": 200}
    with (
        log.producer(**settings) as producer,
        log.producer(**settings, delivery_timeout_ms=3000, request_timeout_ms=2000) as impatient,
    ):
        for topic in ("written", "rejected", "stalled"):
            log.create_topic(topic)
            producer.send(topic, b"first").result()
        until("the broker responds in time", lambda: impatient.send("stalled", b"first").exception() is None)

        ray.get(delete_topic.remote(log, "rejected"), timeout=PATIENCE_S)
        with stalled_broker():
            send_all(producer, "written", "written")
            send_all(producer, "rejected", "rejected")
            send_all(impatient, "stalled", "timed out")
            for how, moment in itertools.product(SENDS, ("pending", "done")):
                found[how, "timed out", moment].exception(PATIENCE_S)
        for delivery in found.values():
            delivery.exception(PATIENCE_S)
    return found


@pytest.mark.parametrize("moment", ["pending", "done"])
@pytest.mark.parametrize("outcome", ["written", "rejected", "timed out"])
@pytest.mark.parametrize("how", SENDS)
@pytest.mark.parametrize("wait", WAITS)
def test_a_ref_gives_the_same_outcome_as_result(deliveries, wait, how, outcome, moment):
    delivery = deliveries[how, outcome, moment]
    expected = {"written": type(None), "rejected": errors.UnknownTopic, "timed out": errors.DeliveryTimeout}
    assert type(delivery.exception()) is expected[outcome]
    assert described(lambda: WAITS[wait](delivery.ref)) == described(delivery.result)


@pytest.mark.parametrize("how", SENDS)
def test_failures_that_only_ray_wait_has_seen_fail_the_flush(log, how):
    log.create_topic(topic := f"waited-{how}")
    with log.producer(compression="none") as producer:
        producer.send(topic, b"first").result()
        ray.get(delete_topic.remote(log, topic), timeout=PATIENCE_S)
        with stalled_broker():
            refs = [SENDS[how](producer, topic).ref for _ in range(4)]
        ray.wait(refs, num_returns=len(refs), timeout=PATIENCE_S)

        with pytest.raises(errors.DeliveryFailed, match="UnknownTopic") as raised:
            producer.flush()
        assert raised.value.count == (4 if how == "send" else 12)


def test_many_refs_share_few_calls(log):
    log.create_topic("many", partitions=3)
    with log.producer() as producer:
        ray.get(producer.send("many", b"first").ref, timeout=PATIENCE_S)
        with stalled_broker():
            pairs = [(each := producer.send("many", b"x", key=number), each.ref) for number in range(600)]
        assert ray.get([ref for _, ref in pairs], timeout=PATIENCE_S) == [each.result() for each, _ in pairs]
        assert len({ref.task_id() for _, ref in pairs}) < 300


def test_the_refs_of_one_call_have_their_own_outcomes_and_wait_for_no_other_lane(log, monkeypatch):
    monkeypatch.setattr(promises, "PAGE_OPEN_S", PATIENCE_S)
    finish = {}

    def ref(lane, outcome):
        def when_done(callback):
            finish[outcome] = callback

        return promises._promises.ref(when_done, lambda: outcome, is_done=False, lane=lane)

    error = errors.UnknownTopic("gone")
    stalled = [ref("stalled", 0), ref("stalled", 1)]
    good, bad = ref("healthy", 2), ref("healthy", error)
    assert good.task_id() == bad.task_id()

    finish[2]()
    finish[error]()
    assert ray.get(good, timeout=PATIENCE_S) == 2
    with pytest.raises(errors.UnknownTopic, match="gone"):
        ray.get(bad, timeout=PATIENCE_S)

    assert ray.wait(stalled, timeout=0)[0] == []
    finish[0]()
    finish[1]()
    assert ray.get(stalled, timeout=PATIENCE_S) == [0, 1]


def test_a_ref_does_not_wait_for_a_blocked_io_thread(log):
    log.create_topic("blocked")
    may_continue = threading.Event()
    with log.producer() as producer:
        producer.send("blocked", b"first").result()
        producer._io.call_soon(may_continue.wait, PATIENCE_S)
        try:
            ref = producer.send("blocked", b"second").ref
        finally:
            may_continue.set()
        assert ray.get(ref, timeout=PATIENCE_S).offset == 1


# -- errors --------------------------------------------------------------------------------------------------


@ray.remote(num_cpus=0)
def throw(error):
    raise error


@ray.remote(num_cpus=0)
def pass_on(error):
    ray.get(throw.remote(error))


@ray.remote(num_cpus=0)
class Thrower:
    def throw(self, error):
        raise error


@pytest.mark.parametrize("way", ["task", "nested task", "actor", "ref"])
@pytest.mark.usefixtures("ray_session")
def test_every_error_keeps_its_attributes(way):
    actor = Thrower.remote() if way == "actor" else None
    ways = {
        "task": throw.remote,
        "nested task": pass_on.remote,
        "actor": lambda error: actor.throw.remote(error),
        "ref": lambda error: promises._promises.ref(lambda call: call(), lambda: error, is_done=True),
    }

    classes = [each for each in vars(errors).values() if isinstance(each, type)]
    for error_class in [each for each in classes if issubclass(each, errors.RaftlogError)]:
        changed = error_class("changed", offset=7, indeterminate=not error_class.indeterminate, hint="own")
        with_later_hint = error_class("later")
        with_later_hint.hint = "set later"

        for error in (error_class("plain"), changed, with_later_hint):
            with pytest.raises(error_class) as caught:
                ray.get(ways[way](error), timeout=PATIENCE_S)
            for name in (*ATTRIBUTES, *error.details):
                assert getattr(caught.value, name) == getattr(error, name), (error_class, name)


# -- tasks and actors ----------------------------------------------------------------------------------------


def write_with_ref(log, topic):
    """Wait for a ref that needs the helper actor. Return the ids of this process and of that actor."""
    with log.producer(linger_ms=500) as producer:
        ray.get(producer.send(topic, b"value").ref)
        return os.getpid(), promises._promises.actor._actor_id.hex()


def test_tasks_in_one_process_share_the_helper(log):
    log.create_topic("reused")
    task = ray.remote(write_with_ref).options(num_cpus=0)
    ids = {ray.get(task.remote(log, "reused"), timeout=PATIENCE_S) for _ in range(5)}
    processes = {pid for pid, _ in ids}
    assert len(ids) == len(processes) < 5


def test_a_producer_in_an_async_actor_does_not_warn(log):
    @ray.remote(num_cpus=0)
    class Writer:
        async def warnings(self):
            ray_internals.was_actor_restarted.cache_clear()
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                log.producer().close()
            return [
                str(each.message) for each in caught
            ], ray_internals.was_actor_restarted.cache_info().misses

    assert ray.get(Writer.remote().warnings.remote(), timeout=PATIENCE_S) == ([], 1)


def test_a_cluster_starts_in_a_placement_group_and_outlives_it(ray_session, tmp_path):
    @ray.remote(num_cpus=1)
    def trial():
        log = raftlog.start("in-a-group", brokers=1, data_dir=str(tmp_path))
        log.create_topic("results")
        write_with_ref(log, "results")
        helper = promises._promises.actor
        return ray.get(
            helper.__ray_call__.remote(lambda _: ray.get_runtime_context().get_placement_group_id())
        )

    group = placement_group([{"CPU": 1}])
    strategy = PlacementGroupSchedulingStrategy(group, placement_group_capture_child_tasks=True)
    try:
        helpers_group = ray.get(trial.options(scheduling_strategy=strategy).remote(), timeout=PATIENCE_S)
        assert helpers_group is None
        remove_placement_group(group)
        with raftlog.connect("in-a-group") as log, log.producer() as producer:
            assert producer.send("results", b"later").result().offset == 1
    finally:
        raftlog.shutdown("in-a-group", force=True)


# -- Ray clusters of their own -------------------------------------------------------------------------------


def test_refs_work_in_a_second_ray_session_and_never_start_one():
    with LocalCluster() as cluster, cluster.log.producer(linger_ms=60_000) as producer:
        cluster.log.create_topic("events")
        earlier = []
        for offset in (0, 2):
            with local_ray():
                delivery = producer.send("events", b"waited for")
                ref = delivery.ref
                producer.flush(PATIENCE_S)
                assert ray.get(ref, timeout=PATIENCE_S).offset == offset
                for old in earlier:
                    assert ray.get(old.ref, timeout=PATIENCE_S) == old.result()

                earlier.append(producer.send("events", b"pending at the shutdown"))
                earlier[-1].ref  # noqa: B018
                helper = promises._promises._helper
                ray.shutdown()
                producer.flush(PATIENCE_S)
                helper.abandon()
                until("the helper's thread has ended", lambda: helper.actor is None)  # noqa: B023
                assert not ray.is_initialized()


def test_another_nodes_loss_and_a_gpu_task(tmp_path, sessions):
    nodes = RayNodes(tmp_path, sessions, 1, cpus=0)
    try:
        nodes.start(1, "--num-gpus=1", "--num-cpus=2")
        with attached_to(nodes), LocalCluster() as cluster:
            log = cluster.log
            log.create_topic("events")

            infer = ray.remote(num_gpus=1)(write_with_ref)
            pid, _ = ray.get(infer.remote(log, "events"), timeout=PATIENCE_S)
            until("the GPU task's process has ended", lambda: not Path(f"/proc/{pid}").exists())

            @ray.remote(max_calls=1)
            def leave_open():
                raftlog.kept_open = log.producer(linger_ms=500)
                return os.getpid(), [raftlog.kept_open.send("events", b"pending").ref]

            pid, (ref,) = ray.get(leave_open.remote(), timeout=PATIENCE_S)
            assert ray.get(ref, timeout=PATIENCE_S).offset == 1
            del ref
            until("the task's process has ended", lambda: not Path(f"/proc/{pid}").exists())

            with log.producer(linger_ms=60_000) as producer:
                ref = producer.send("events", b"pending").ref
                where = promises._promises.actor.__ray_call__.remote(
                    lambda _: ray.get_runtime_context().get_node_id()
                )
                assert ray.get(where, timeout=PATIENCE_S) == ray.get_runtime_context().get_node_id()
                nodes.kill(1)
            assert ray.get(ref, timeout=PATIENCE_S).offset == 2
    finally:
        nodes.kill()
