import pytest

from raftlog.client.work import gate
from simulator.environment.sim_cluster import SimCluster
from tests.deployment.program_kit import Site
from tests.deployment.supervisor_kit import Deployments


@pytest.fixture
def make_deployments():
    """Return a function that starts a simulated broker with a deployment supervisor and a fake Ray."""
    made = []

    def make(seed=0):
        cluster = SimCluster(seed, 1)
        cluster.start()
        cluster.loop.on_step = None  # the brokers' invariants are not the subject, and checking them is slow
        made.append(Deployments(cluster, seed))
        return made[-1]

    yield make
    for each in made:
        each.close()
        each.cluster.close()


@pytest.fixture
def deployments(make_deployments):
    return make_deployments()


@pytest.fixture
def site(deployments, monkeypatch):
    """Deployments whose programs are real ones."""
    site = Site(deployments)
    monkeypatch.setattr(gate, "join", site.join_gate)
    return site
