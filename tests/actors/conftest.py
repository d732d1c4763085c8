"""Fakes for the metadata actor's queries to Ray, because these tests run without Ray."""

import pytest

from raftlog.actors.brokers import broker_nodes
from raftlog.actors.cluster import awaited_clusters, cluster_host
from raftlog.actors.nodes import node_inventory, start_records


class NoAutoscaler:
    uncertainty = ""

    async def groups_by_node(self, hosts):
        return dict.fromkeys(hosts)


class KeyValueStore(dict):
    def _internal_kv_put(self, key, value, overwrite, namespace):
        if overwrite or key not in self:
            self[key] = value

    def _internal_kv_get(self, key, namespace):
        return self.get(key)

    def _internal_kv_del(self, key, namespace):
        self.pop(key, None)


async def run_on_this_machine(node_ids, function, *arguments):
    return {node_id: function(*arguments) for node_id in node_ids}


@pytest.fixture(autouse=True)
def first_process_without_autoscaler(monkeypatch):
    monkeypatch.setattr(awaited_clusters, "internal_kv", KeyValueStore())
    monkeypatch.setattr(node_inventory, "WorkerGroups", NoAutoscaler)
    monkeypatch.setattr(start_records, "_run_on_nodes", run_on_this_machine)
    monkeypatch.setattr(broker_nodes.Reservations, "_find_groups", lambda _: {})
    monkeypatch.setattr(cluster_host, "_was_restarted", lambda: False)
