"""Node maintenance as platforms carry it out: SIGTERM, drains, and nodes that return one at a time."""

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from raftlog.controller.reconcile import Node
from raftlog.errors import DataDirError
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import broker_name
from simulator.life.programs import Programs
from simulator.life.site import Site

_HANDOVER_S: Final = 10.0
"""How long a broker on a restarting node waits for others to take over its leaderships."""


class Maintenance:
    """The steps in which nodes stop and come back with their disks, under new node ids.

    Args:
        site: The cluster.
        programs: Its clients, which keep running.
    """

    def __init__(self, site: Site, programs: Programs) -> None:
        self._site = site
        self._programs = programs

    def possible(self) -> dict[str, Callable[[], None]]:
        """Return the steps that can be taken now. They need a cluster that survives the loss of a node."""
        if len(self._site.brokers) < 3:
            return {}
        return {
            "rolling restart": self._restart_all,
            "drain and return": self._drain_and_return,
            "return one at a time": self._return_one_at_a_time,
        }

    def _restart_all(self) -> None:
        """Restart each node as Kubernetes does, and check that no replica is copied."""
        site = self._site
        self._wait_until_settled()
        before = self._replica_ids()
        for broker_id in site.random.sample(site.brokers, len(site.brokers)):
            self._restart(broker_id)
        if (after := self._replica_ids()) != before:
            raise Violation(
                "copied: a rolling restart should move no data, but it created the replicas "
                f"{sorted(after - before)}"
            )

    def _restart(self, broker_id: int) -> None:
        site = self._site
        site.note(f"  the node of broker {broker_id} gets SIGTERM")
        self._announce(broker_id, is_restarting=True)
        site.comes(lambda: not self._leads(broker_id), _HANDOVER_S)
        site.cluster.stop_broker(broker_id)
        # Simulate other programs on the node that take time to exit.
        site.run_for(site.random.uniform(0.0, 2.0))
        self._bring_back(broker_id)

    def _drain_and_return(self) -> None:
        """Start to drain a node permanently, stop it before it is empty, and start it again with its disk."""
        site = self._site
        self._wait_until_settled()
        broker_id = site.random.choice(site.brokers)
        site.note(f"  the node of broker {broker_id} is drained")
        self._announce(broker_id, is_restarting=False)
        site.wait("the drain", lambda: broker_id in site.controllers.drained)
        site.run_for(site.random.uniform(0.0, 2.0))
        site.random.choice([site.cluster.stop_broker, site.cluster.kill_broker])(broker_id)
        self._bring_back(broker_id)

    def _return_one_at_a_time(self) -> None:
        """Kill all nodes, and bring them back one at a time. After each one, try to start the cluster from
        the nodes that are up, as the metadata actor would.
        """
        site, cluster = self._site, self._site.cluster
        self._wait_until_settled()
        site.end(cluster.kill_broker)
        order = site.random.sample(site.brokers, len(site.brokers))
        site.note(f"  the nodes return in the order {order}")
        for count, broker_id in enumerate(order, 1):
            site.run_for(site.random.uniform(0.0, self._absence_s / len(order)))
            cluster.renew_node(broker_id)
            try:
                planned = (
                    [broker_id] if cluster.brokers else site.plan(order[:count], may_bootstrap=False).nodes
                )
            except DataDirError as error:
                if count == len(order):
                    raise Violation(
                        f"start refused: the cluster did not start although all disks are present: {error}"
                    ) from error
                continue
            for each in planned:
                cluster.start_broker(each)
            cluster.exchange_addresses()
            site.controllers.run_controller()
        self._check_nodes()
        self._programs.start()

    @property
    def _absence_s(self) -> float:
        """The longest time for which a node stays down. It is a quarter of ``replace_after_ms``, so that the
        controller does not replace the node's broker.
        """
        return self._site.profile.replace_after_ms / 1000 / 4

    def _announce(self, broker_id: int, *, is_restarting: bool) -> None:
        node = self._site.controllers.node_of(broker_id)
        self._site.controllers.nodes[broker_id] = replace(
            node, draining=True, is_restarting=is_restarting, is_stopping=is_restarting
        )

    def _bring_back(self, broker_id: int) -> None:
        """End the node of a stopped broker, and start a new node with its disk."""
        site, cluster, nodes = self._site, self._site.cluster, self._site.controllers.nodes
        del nodes[broker_id]
        site.run_for(site.random.uniform(0.0, self._absence_s))
        nodes[broker_id] = Node(cluster.renew_node(broker_id), disks=frozenset({broker_id}))
        site.run_for(site.random.uniform(0.5, 3.0))  # the broker's process is starting
        cluster.start_broker(broker_id)
        del nodes[broker_id]
        cluster.exchange_addresses()
        self._check_nodes()

    def _check_nodes(self) -> None:
        """Check that the controller has not tried to add a second broker to a node, and that the metadata
        group would keep its majority if any one node failed.
        """
        site = self._site
        for broker_id, broker in site.cluster.brokers.items():
            site.cluster.run(broker.ready(), node=broker_name(broker_id))
        if site.controllers.joins:
            raise Violation(
                "second broker: the controller wanted to add a broker on the nodes "
                f"{sorted(site.controllers.joins)}, which already have one"
            )
        site.wait("a majority without any one node", self._survives_any_node)
        self._wait_until_settled()

    def _survives_any_node(self) -> bool:
        brokers = self._site.cluster.brokers.values()
        return all(len(broker.metadata.replica.voting_brokers) >= 3 for broker in brokers)

    def _wait_until_settled(self) -> None:
        site = self._site
        site.wait("the controller to finish its moves", site.controllers.is_settled)
        site.controllers.joins.clear()

    def _leads(self, broker_id: int) -> bool:
        return any(
            replica.host.broker_id == broker_id
            and replica.staged is not None
            and len(replica.node.conf.voters) > 1
            for replica in self._site.replicas()
        )

    def _replica_ids(self) -> set[int]:
        topics = self._site.controllers.topics
        return {replica for topic in topics for partition in topic.partitions for replica in partition.wanted}
