"""The leader router sends requests to the leader of a log, whether that is on this broker or another one."""

import asyncio
from types import SimpleNamespace

import pytest

from raftlog.broker.replication.leader_router import METADATA_LOG, LeaderRouter, is_retriable
from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.errors import (
    Busy,
    ConfigError,
    ConnectionLost,
    LeadershipLost,
    NotLeader,
    RequestTimeout,
    UnknownReplica,
)
from raftlog.net.rpc import Empty
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.state.image import Partition, Topic
from simulator.environment.loop import SimLoop
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World

LOG = b"t" * 16, 0
REQUEST = MetadataRequest([])


def not_leader(leader=None):
    return NotLeader("not here", leader=leader, term=1)


class Brokers:
    """The router of broker 0, and fake brokers 1 to 3, which have the replicas.

    A broker responds successfully unless ``errors`` has an error for it.
    """

    def __init__(self, loop):
        self.loop = loop
        self.errors = {}
        self.asked = []
        self.topics = {LOG[0]: Topic("t", LOG[0], {}, False, (Partition.founded(((1, 1), (2, 2), (3, 3))),))}
        self.leaders = loop.run_until_complete(self._make_table())
        image = SimpleNamespace(topic_by_id=self.topics.get)
        self.router = LeaderRouter(0, self.leaders, self, self._serve, lambda: image)
        self.meanwhile = lambda: None

    async def _make_table(self):
        return LeaderTable(0, lambda _: None, lambda: None)

    def _answer(self, broker_id):
        self.asked.append(broker_id)
        self.meanwhile()
        if broker_id in self.errors:
            raise self.errors[broker_id]
        return Empty()

    def _serve(self, request, payload, reply):
        assert request is REQUEST, "a local request should be passed on without being encoded"
        reply.ok(self._answer(0))

    async def connect(self, broker_id, timeout, *, bulk):
        assert broker_id != 0

        async def call(request, payload, *, timeout):
            return self._answer(broker_id), b""

        return SimpleNamespace(call=call)

    def send_to_leader(self, log=LOG, retry_for_s=1.0, **options):
        """Send a request, and return the brokers that were tried, in order."""
        self.asked = []
        self.loop.run_until_complete(
            self.router.send_to_leader(log, REQUEST, retry_for_s=retry_for_s, **options)
        )
        return self.asked


@pytest.fixture
def brokers():
    loop = SimLoop(0)
    yield Brokers(loop)
    loop.close()


@pytest.mark.parametrize("leader", [0, 2])
def test_requests_go_to_the_known_leader_locally_or_remotely(brokers, leader):
    brokers.leaders.learn(*LOG, 1, leader)
    assert brokers.send_to_leader() == [leader]


def test_a_leader_hint_is_followed_immediately_and_cached(brokers):
    brokers.errors[1] = not_leader(3)
    began = brokers.loop.time()
    assert brokers.send_to_leader(retry_for_s=0) == [1, 3]
    assert brokers.loop.time() - began < 0.01
    assert brokers.send_to_leader() == [3]


def test_members_are_tried_in_order_and_the_one_that_responds_is_cached(brokers):
    brokers.leaders.learn(*LOG, 1, 2)
    brokers.errors = {2: ConnectionLost("down"), 3: not_leader()}
    assert brokers.send_to_leader() == [2, 3, 1]
    assert brokers.send_to_leader() == [1]
    assert brokers.leaders.find(*LOG) == (1, 2), (
        "finding a broker that responds should not change the leader that is reported to Kafka clients"
    )


@pytest.mark.parametrize(("term", "first"), [(1, 3), (2, 2), (3, 2)])
def test_a_leader_update_ends_the_search_unless_it_is_stale(brokers, term, first):
    brokers.leaders.learn(*LOG, 2, 2)
    brokers.router.report_failure(LOG, 2, ConnectionLost("down"))
    brokers.leaders.learn(*LOG, term, 2)
    assert brokers.send_to_leader() == [first]


def test_a_late_failure_does_not_hide_the_next_leader(brokers):
    brokers.errors[1] = ConnectionLost("down")
    brokers.meanwhile = lambda: brokers.leaders.learn(*LOG, 2, 3)
    assert brokers.send_to_leader() == [1, 3]


def test_circular_leader_hints_are_retried_with_backoff_until_the_deadline(brokers):
    brokers.errors = {1: not_leader(2), 2: not_leader(1)}
    with pytest.raises(NotLeader):
        brokers.send_to_leader(retry_for_s=1.0, backoff_s=0.3)
    assert brokers.asked == [1, 2] * 4


def test_a_busy_leader_is_asked_again(brokers):
    brokers.errors[1] = Busy("later")
    with pytest.raises(Busy):
        brokers.send_to_leader(retry_for_s=1.0, backoff_s=0.6)
    assert brokers.asked == [1, 1]


@pytest.mark.parametrize("error", [LeadershipLost("perhaps done"), ConfigError("never")])
def test_indeterminate_or_rejected_requests_are_not_retried(brokers, error):
    brokers.errors[1] = error
    with pytest.raises(type(error)):
        brokers.send_to_leader()
    assert brokers.asked == [1]


def test_a_caller_may_allow_its_request_to_be_executed_twice(brokers):
    brokers.errors[1] = LeadershipLost("perhaps done")
    assert brokers.send_to_leader(should_retry=is_retriable) == [1, 2]


def test_the_local_replica_is_used_to_find_the_metadata_leader(brokers):
    brokers.leaders.learn(*METADATA_LOG, 1, 1)
    brokers.errors = {1: ConnectionLost("down"), 0: not_leader(3)}
    assert brokers.send_to_leader(METADATA_LOG) == [1, 0, 3]


def test_no_request_is_sent_for_a_deleted_log(brokers):
    brokers.leaders.forget_deleted([LOG[0]])
    brokers.router.report_failure(LOG, 1, not_leader(2))
    brokers.topics.clear()
    brokers.leaders.forget_deleted([])
    brokers.router.report_failure(LOG, 2, not_leader(3))
    with pytest.raises(UnknownReplica):
        brokers.send_to_leader()
    assert not brokers.asked


def test_a_log_that_is_not_known_yet_is_retried_until_the_metadata_has_it(brokers):
    topic = brokers.topics.pop(LOG[0])
    brokers.loop.call_later(0.5, brokers.topics.update, {LOG[0]: topic})
    assert brokers.send_to_leader(retry_for_s=1.0) == [1]


@pytest.mark.parametrize(("limit_s", "retries", "seconds"), [(1.0, True, 1.0), (0, True, 0), (1.0, False, 0)])
def test_an_unknown_log_is_retried_only_as_long_as_the_caller_allows(brokers, limit_s, retries, seconds):
    brokers.topics.clear()
    began = brokers.loop.time()
    with pytest.raises(UnknownReplica):
        brokers.send_to_leader(retry_for_s=limit_s, should_retry=lambda _: retries)
    assert brokers.loop.time() - began == pytest.approx(seconds, abs=0.05)
    assert not brokers.asked


def test_connecting_and_calling_share_one_timeout(brokers):
    async def call(request, payload, *, timeout):
        await asyncio.sleep(timeout)
        raise RequestTimeout("no response")

    async def connect_slowly(broker_id, timeout, *, bulk):
        await asyncio.sleep(0.8 * timeout)
        return SimpleNamespace(call=call)

    brokers.connect = connect_slowly
    began = brokers.loop.time()
    with pytest.raises(RequestTimeout):
        brokers.loop.run_until_complete(brokers.router.send_to_broker(1, REQUEST, timeout=1.0))
    assert brokers.loop.time() - began == pytest.approx(1.0, abs=0.05)


@pytest.mark.slow
def test_a_local_replica_without_a_leader_is_polled_until_it_knows_one():
    """The former leader may be unresponsive, so a request to it would wait for its whole timeout."""
    with World(3) as world:
        leader = world.leader()
        follower = next(each for each in range(3) if each != leader)
        router, replica, log = world.broker(follower).router, world.replica(follower), (world.topic_id, 0)
        world.until(lambda: router.choose_broker(log) == replica.leader_broker == leader)
        world.cluster.network.break_connections(broker_name(follower), broker_name(leader))
        world.until(lambda: replica.leader_broker is None)
        world.until(lambda: router.choose_broker(log) == follower, 0.01)
        world.until(lambda: replica.leader_broker == leader)
        world.until(lambda: router.choose_broker(log) == leader, 0.01)
