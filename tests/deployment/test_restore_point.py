"""A deploy marks a restore point, and a failed one says how to return to it."""

import re

import pytest

from raftlog.config import BrokerConfig
from raftlog.deployment.outcomes import outcome_of
from simulator.environment.sim_cluster import SimCluster
from tests.deployment.supervisor_kit import Deployments


@pytest.fixture
def archived():
    cluster = SimCluster(0, 1, config=BrokerConfig(archive="sim://a", internal_partitions=1))
    cluster.start()
    cluster.loop.on_step = None
    deployments = Deployments(cluster)
    deployments.deploy("works")
    yield deployments
    deployments.close()
    cluster.close()


def test_a_failed_deploy_names_the_commands_that_return_code_and_state(archived):
    archived.with_log(lambda log: log.keep_points("6h"))
    ticket = archived.start_deploy("loop_fails", code="bad")
    assert archived.start_deploy("loop_fails", code="bad").point == ticket.point
    name, (group,) = ticket.point.name, ticket.point.groups
    point = archived.with_log(lambda log: log.find_point(name))
    assert point.time_ms <= archived.outcome(2).created_ms
    assert point.expires_ms - point.time_ms == pytest.approx(6 * 3_600_000, abs=5000)
    *_, advice, effects = outcome_of(archived.status(), ticket, False).sentences
    assert "writes their results again" in effects
    assert re.findall("`(.*?)`", advice) == [
        "raftlog deployments pause app",
        f"raftlog groups rewind {group} --to-point {name}",
        "raftlog deployments rollback app --to 1",
        "raftlog deployments resume app",
    ]


@pytest.mark.slow
def test_a_deploy_needs_no_point_and_warns_if_marking_fails(archived):
    assert archived.start_deploy("works").point is None
    archived.outcome(2)
    archived.with_log(lambda log: log.keep_points("7d"))
    archived.cluster.store.is_away = True
    assert "continues without a restore point" in archived.start_deploy("works").point.warning
    assert archived.outcome(3).outcome == "succeeded"
