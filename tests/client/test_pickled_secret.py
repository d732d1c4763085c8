"""The pickle of a Log that was found through Ray lacks the cluster's secret, and still connects."""

import pickle
from multiprocessing.reduction import ForkingPickler

import msgspec
import pytest
import ray.cloudpickle

from raftlog import Log, aio
from raftlog.actors.cluster import discovery
from raftlog.client.cluster import connections, process_client
from raftlog.errors import ConfigError
from raftlog.testing import LocalCluster


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as cluster:
        cluster.log.create_topic("orders")
        yield cluster


@pytest.fixture
def log(cluster, monkeypatch):
    """Return a Log like one that was found through Ray."""
    monkeypatch.setattr(connections, "_secrets", {})
    with Log(msgspec.structs.replace(cluster.bootstrap, transport="streams")) as log:
        yield log


@pytest.fixture
def lookups(cluster, monkeypatch):
    """Stand in for Ray, and record the lookups of the cluster."""
    names = []
    monkeypatch.setattr(process_client, "is_attached", lambda: True)
    monkeypatch.setattr(discovery, "find", lambda name, _: names.append(name) or cluster.bootstrap)
    return names


def in_another_process(log, dumps=pickle.dumps):
    data = dumps(log)
    connections._secrets.clear()
    return pickle.loads(data)


@pytest.mark.parametrize("dumps", [pickle.dumps, ray.cloudpickle.dumps], ids=["pickle", "Ray"])
def test_no_pickle_has_the_secret(log, dumps):
    with log.queue("orders") as queue:
        for handle in (log, queue, aio.Log(log.bootstrap)):
            assert log.bootstrap.secret not in dumps(handle)


def test_a_process_asks_ray_for_the_secret_once(log, lookups):
    with in_another_process(log) as first:
        assert first.topics() == ["orders"]
    with pickle.loads(pickle.dumps(first)) as second:
        assert second.topics() == ["orders"]
    assert len(lookups) == 1


def test_a_process_without_ray_is_told_to_connect(log):
    with in_another_process(log) as copy, pytest.raises(ConfigError, match=r"call raftlog.connect\(\)"):
        copy.topics()


def test_a_pool_gets_the_secret(log):
    with in_another_process(log, ForkingPickler.dumps) as copy:
        assert copy.topics() == ["orders"]


def test_a_pool_inside_a_ray_task_gets_the_secret(log, lookups):
    with in_another_process(log) as in_task, in_another_process(in_task, ForkingPickler.dumps) as in_pool:
        assert in_pool.bootstrap.secret == log.bootstrap.secret


def test_a_cluster_without_ray_keeps_its_secret_in_the_pickle(cluster):
    with in_another_process(cluster.log) as copy:
        assert copy.topics() == ["orders"]
