"""Planted bugs in the controller and in replica reassignment. See ``catalogue``."""

from collections.abc import Mapping
from typing import Any, Final

from simulator.planted.mutation import Mutation

_FAULTS: Final = ("move", "drain", "add broker", "kill controller", "two controllers", "kill", "isolate")
_LOSSES: Final = ("wipe", "move", "kill controller", "two controllers")
_FIVE: Final[Mapping[str, Any]] = {"brokers": 5, "replication": 3}
_FIVE_FAR_APART: Final[Mapping[str, Any]] = {**_FIVE, "latency": (0.01, 0.06)}
"""Settings with a high latency, so that reassignments last long enough for other faults to hit them."""

CONTROLLER: Final = (
    Mutation(
        "a replica is deleted before it has left its group",
        "raftlog.state.image",
        "return Partition(replicas, leaving, self.initial_members, self.version + 1)",
        "return Partition(replicas, (), self.initial_members, self.version + 1)",
        _FAULTS,
        _FIVE,
    ),
    Mutation(
        "a reassignment is reported as done too early",
        "raftlog.broker.replication.reconfiguration",
        "if wanted is None or wanted.is_reached(node.conf):",
        "if wanted is None or wanted.is_reached(node.conf) or not self._reached():",
        _FAULTS,
        _FIVE,
    ),
    Mutation(
        "a replica id is assigned twice",
        "raftlog.state.metadata",
        "broker_id))\n                self.next_replica_id += 1",
        "broker_id))\n                self.next_replica_id += not replicas[:-1]",
        _FAULTS,
        _FIVE,
    ),
    Mutation(
        "a new replica starts with a configuration of its own",
        "raftlog.state.image",
        "return Partition(replicas, leaving, self.initial_members, self.version + 1)",
        "return Partition(replicas, leaving, tuple(each for each, _ in replicas), self.version + 1)",
        _FAULTS,
        _FIVE,
    ),
    Mutation(
        "the replicas of a lost broker are not replaced",
        "raftlog.controller.reconcile",
        "if _is_data_lost(broker_id, broker.node_id, observed):",
        "if False:",
        _LOSSES,
        _FIVE,
    ),
    Mutation(
        "a reassignment that waits for a lost broker is not changed",
        "raftlog.controller.reconcile",
        "if move.reason is Reason.LOST and _take_room(rooms, move, move.current.size):",
        "if False:",
        _LOSSES,
        _FIVE_FAR_APART,
    ),
)
