"""A cluster at the last feature level of 1.x is stopped, and started with this release.

The simulated old brokers run the current code. ``tests/stored`` upgrades the data of the real releases.
"""

import pytest

from raftlog.errors import Busy
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.state.metadata import FEATURE_LEVEL_MIN, MetadataState
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.host_kit import Host

OLD_LEVEL = FEATURE_LEVEL_MIN - 1


@pytest.fixture
def host(request, monkeypatch):
    """Return a stopped cluster of the old level with five records, whose next start runs this release."""
    with monkeypatch.context() as old_release:
        old_release.setattr(MetadataState, "level_min", OLD_LEVEL)
        old_release.setattr(MetadataState, "level_max", OLD_LEVEL)
        made = Host(getattr(request, "param", 1))
        made.produce(5)
        made.wait(made.is_equal)
        assert levels(made) == [OLD_LEVEL] * 3
        for broker_id in range(3):
            made.cluster.stop_broker(broker_id)
    yield made
    made.close()


def levels(host):
    return [broker.image.feature_level for broker in host.cluster.brokers.values()]


def check_records(host):
    assert [record.offset for record in host.consume()] == list(range(host.count))


def test_an_absent_broker_does_not_hold_the_level_back_and_follows_when_it_returns(host):
    for broker_id in (0, 1):
        host.cluster.start_broker(broker_id)
    host.produce(5)
    host.wait(lambda: levels(host) == [FEATURE_LEVEL_MIN] * 2)

    host.cluster.start_broker(2)
    host.cluster.run(host.cluster.brokers[2].ready(), node=broker_name(2))
    assert levels(host) == [FEATURE_LEVEL_MIN] * 3
    host.wait(host.is_equal)
    check_records(host)


def test_no_client_is_admitted_before_the_level_is_raised(host):
    plan = host.cluster.plan
    host.cluster.start_broker(0)
    host.loop.run_for(5.0)

    runtime = host.cluster.runtime("client", "client")
    local = LocalIdentity(plan.cluster_id, "client")
    opening = RpcConnection.open(runtime, broker_name(0), PORT, local=local, secret=plan.secret, timeout=5.0)
    with pytest.raises(Busy, match="being upgraded"):
        host.cluster.run(opening, node="client")
    assert levels(host) == [OLD_LEVEL]


@pytest.mark.quick_cases(0)
@pytest.mark.parametrize("host", range(12), indirect=True)
def test_an_upgrade_that_loses_power_while_the_level_is_raised_can_be_repeated(host):
    def is_proposed():
        staged = (broker.metadata.replica.staged for broker in host.cluster.brokers.values())
        return any(state is not None and state.feature_level == FEATURE_LEVEL_MIN for state in staged)

    for broker_id in range(3):
        host.cluster.start_broker(broker_id)
    host.wait(is_proposed)
    host.loop.run_for(host.cluster.random.uniform(0.0, 0.005))
    for broker_id in range(3):
        host.cluster.cut_power(broker_id)

    host.cluster.start_all()
    assert levels(host) == [FEATURE_LEVEL_MIN] * 3
    host.produce(5)
    check_records(host)
