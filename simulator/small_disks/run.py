"""Performs one run on small disks."""

from collections import Counter

from simulator.small_disks.changes import Changes
from simulator.small_disks.outage import Outage
from simulator.small_disks.site import Site


def run_on_small_disks(site: Site) -> Counter[str]:
    """Start the cluster, take the steps, fill the disks and free them again. Return what has happened.

    Raises:
        Violation: A copy has filled a disk, waits without a reason, or records were lost.
        NoProgress: The controller keeps moving replicas, or the remedy has not restored writes.
    """
    site.start()
    steps = Changes(site).run()
    remedy = Outage(site).run()

    events = Counter(f"small disks: {name}" for name in (*steps, remedy))
    for name in ("copies that awaited room", "outages of full disks"):
        events[name] = site.cluster.invariants.counts[name]
    return events
