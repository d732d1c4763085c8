"""Planted bugs that fill disks, or keep them full. See ``catalogue``."""

from typing import Any, Final

from simulator.planted.mutation import Mutation
from simulator.small_disks.profile import MIB, SmallDisksProfile

_FAULTS: Final = ("kill",)


def _on_small_disks(**settings: Any) -> dict[str, Any]:
    """Return the profile of a run whose main part is as short as possible."""
    return {
        "small_disks": SmallDisksProfile(**settings),
        "fault_count": 0,
        "pipeline": None,
        "total_loss": False,
    }


SMALL_DISKS: Final = (
    Mutation(
        "small disks: replicas are copied without regard to free space",
        "raftlog.controller.controller",
        "disk_usage=self._disk_watch.update(poll.image.brokers, observer.loads, now_ms),",
        "",
        _FAULTS,
        _on_small_disks(steps=("lose a node",), usage=0.85),
        also=(("raftlog.broker.replication.replica", "not self.host.admit_copy(size)", "False"),),
    ),
    Mutation(
        "small disks: a copy that cannot finish is not undone",
        "raftlog.controller.reconcile",
        "return unfit + find_overflowing(observed.disk_usage, others)",
        "return unfit",
        _FAULTS,
        _on_small_disks(steps=("fill a disk during a copy",)),
    ),
    Mutation(
        "small disks: a leader appends records although no majority has room",
        "raftlog.broker.partitions.partition_replica",
        "if len(working) < majority(len(voters)):",
        "if False:",
        _FAULTS,
        _on_small_disks(
            disk_bytes=(2 * MIB,) * 3, partitions=1, usage=0.5, steps=(), remedy="delete records"
        ),
    ),
    Mutation(
        "small disks: a topic's settings cannot be changed on a full disk",
        "raftlog.broker.requests.admin_requests",
        "staged = self._broker.metadata.replica.check_leading()",
        "staged = self._broker.metadata.replica.check_serving()",
        _FAULTS,
        _on_small_disks(disk_bytes=(2 * MIB,) * 3, usage=0.5, steps=(), remedy="shorten the retention"),
    ),
)
