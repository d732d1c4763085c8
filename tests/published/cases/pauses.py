"""Cases in which processes pause and resume, as on a machine that swaps or is live-migrated."""

import time

from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.publications import REDPANDA
from tests.published.waiting import let_pass

LENGTHS_S = (1.5, 4, 12, 35, 2.5, 1.2, 6)


@case(
    "pauses",
    published=REDPANDA,
    holds="offsets never change, nothing is duplicated or lost, and committed offsets never decrease",
    minutes=2.5,
    rounds=7,
    config={"preferred_leader_after_ms": 3000},
    in_test_all=True,
)
def pauses(cluster: Cluster) -> None:
    """Leaders are paused for longer than every timeout and then resumed, and other brokers are killed."""
    cluster.writer("writer1", rate=150, linger_ms=1)
    cluster.reader("uncommitted", isolation="read_uncommitted")
    writer = cluster.load(members=2)
    for number in range(cluster.rounds):
        length = LENGTHS_S[number % len(LENGTHS_S)]
        leader = cluster.leader(number % 2)
        cluster.pause(leader)
        cluster.say(f"leader {leader} is stopped for {length} s")
        end = time.monotonic() + length
        writer.wait_for(50, within=length)
        let_pass(end - time.monotonic())
        cluster.resume(leader)
        if number % 2:
            cluster.restart(cluster.random.choice([each for each in cluster.brokers if each != leader]))
        cluster.expect_progress(writer, 100, "after a pause")
    cluster.examine()
