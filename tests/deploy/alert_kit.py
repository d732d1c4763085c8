"""A simulated cluster whose metrics are scraped like Ray's, as input for ``promtool``."""

import itertools
from collections import Counter

from raftlog.actors.metrics import export
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import Policy
from raftlog.controller.sampling import cluster_samples
from raftlog.telemetry.catalogue import LATENCY_BOUNDARIES_S, Kind
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import broker_name
from simulator.faults.reassignments import CONTROLLER, Reassignments
from tests.broker.coordinators.coordination_kit import CoordinatedWorld
from tests.client.admin.monitor_kit import start_monitor
from tests.deployment.supervisor_kit import Deployments

SCRAPE_S = 15
_SAMPLE_S = 5
_workers = itertools.count()


class Exposed:
    """The metrics that Ray's agent exposes for one process. Each process has its own series."""

    def __init__(self, **tags):
        self._tags = {"cluster": "sim", "WorkerId": next(_workers), **tags}
        self._buckets = Counter()
        self.values = {}

    async def publish(self, samples):
        values = {}
        for metric, numbers, tags in samples:
            named = dict(zip(metric.tags, tags, strict=True))
            if metric.kind is not Kind.HISTOGRAM:
                values[self._series(metric.name, named)] = numbers[0]
                continue
            for bound in (*LATENCY_BOUNDARIES_S, float("inf")):
                series = self._series(f"{metric.name}_bucket", {"le": str(bound).replace("inf", "+Inf")})
                self._buckets[series] += sum(each <= bound for each in numbers)
        self.values = values | self._buckets

    def _series(self, name, tags):
        labels = ",".join(f'{key}="{value}"' for key, value in (self._tags | tags).items())
        return f"ray_{name}{{{labels}}}"


class ScrapedWorld(CoordinatedWorld):
    """A simulated cluster that exports metrics. ``scrapes`` has the value of every series at each scrape."""

    def __init__(self, brokers, partitions=1, capacity=None, has_deployment=False, **config):
        settings = BrokerConfig(internal_partitions=1, **config)
        super().__init__(
            brokers, partitions=partitions, topic_config={"segment_bytes": 64 << 10}, config=settings
        )
        self.loop.on_step = None  # some causes would violate the simulator's invariants
        if capacity is not None:
            self.cluster.disks[0].capacity = capacity
        self.scrapes = []
        self._exposed = {}
        self.controllers = Reassignments(self.cluster, Policy(), set())
        self.controllers.run_controller()
        self.health = start_monitor(self, CONTROLLER)  # this also gives the controller a second to start
        controller = self.controllers._controllers[CONTROLLER]
        self._export(
            CONTROLLER,
            Exposed(),
            lambda _: [*cluster_samples(controller.view, self.loop.time()), *self.health.samples()],
        )
        for broker_id in range(brokers):
            self.export_broker(broker_id)
        if has_deployment:
            self._deploy()
        self._next_scrape = self.loop.time()

    def export_broker(self, broker_id):
        syncs, disk = Latency(), self.cluster.disks[broker_id]
        sampler, seen = BrokerSampler(self.broker(broker_id), syncs, 1000), [disk.syncs]

        def sample(late_s):  # only a real disk measures its own syncs
            for _ in range(disk.syncs - seen[0]):
                syncs.add(disk.latency)
            seen[0] = disk.syncs
            return sampler.sample(late_s)

        self._export(broker_name(broker_id), Exposed(broker=broker_id), sample, sampler.refresh)

    def _deploy(self):
        """Start a deployment supervisor that exports metrics, and deploy a program that works."""
        self.deployments = Deployments(self.cluster)
        node = self.deployments.node
        supervisor = self.deployments.supervisors[node]
        self._export(node, Exposed(), lambda _: list(supervisor.samples()))
        self.deployments.deploy("works")

    def _export(self, node, exposed, *samplers):
        self._exposed[node] = exposed
        self.loop.run_as(node, export(exposed, _SAMPLE_S, *samplers))

    def watch(self, minutes, meanwhile=None):
        """Run for some minutes and scrape the metrics. ``meanwhile`` is called before each scrape."""
        for _ in range(minutes * 60 // SCRAPE_S):
            if meanwhile is not None:
                meanwhile()
            self._next_scrape += SCRAPE_S
            self.loop.run_for(max(self._next_scrape - self.loop.time(), 0))
            living = [each for node, each in self._exposed.items() if self.loop.is_alive(node)]
            self.scrapes.append({name: value for each in living for name, value in each.values.items()})

    def input_series(self):
        """Return the scraped series in promtool's notation. Prometheus marks a series as stale at the first
        scrape that lacks it.
        """
        found = []
        for name in sorted({name for scrape in self.scrapes for name in scrape}):
            values = [
                f"{float(now[name]):f}" if name in now else "stale" if name in before else "_"
                for before, now in itertools.pairwise([{}, *self.scrapes])
            ]
            found.append({"series": name, "values": " ".join(values)})
        return found
