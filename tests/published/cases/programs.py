"""Cases with programs that die during transactions, or that share a transactional id."""

import time
from itertools import cycle

from tests.published.case import case
from tests.published.checker import check_copies
from tests.published.client_process import ClientProcess
from tests.published.cluster import Cluster
from tests.published.publications import BUFSTREAM_TRANSACTIONS, REDPANDA
from tests.published.transaction_clients import COPYING_STEPS, WRITING_STEPS
from tests.published.waiting import let_pass, until

TRANSACTION_TIMEOUT_S = 10


@case(
    "dying-programs",
    published=BUFSTREAM_TRANSACTIONS,
    holds="no transaction is torn or visible after an abort, and each record is copied once",
    minutes=2.5,
    rounds=10,
    in_test_all=True,
)
def dying_programs(cluster: Cluster) -> None:
    """Programs kill themselves at each step of their transactions, and restart with the same transactional
    ids. Some copy a topic, and commit records and offsets in one transaction. Leaders are killed too.
    """
    for topic in ("source", "copy"):
        cluster.log.create_topic(topic, partitions=2, replication_factor=3)
    writer = cluster.writer(rate=150, topic="source")
    cluster.reader()
    cluster.client("plain_clients.watcher", "watcher", group="copiers")
    steps = {"writer": cycle(WRITING_STEPS), "copier": cycle(COPYING_STEPS)}
    running: dict[str, ClientProcess] = {}
    number = 0

    def replace_dead() -> None:
        nonlocal number
        for name in ("writer0", "writer1", "copier0", "copier1"):
            if name in running and running[name].runs:
                continue
            number += 1
            role = name[:-1]
            program = f"{role}-{number}"
            dies = next(steps[role])
            if role == "writer":
                running[name] = cluster.transactions(program, transactional_id=name, dies=dies)
            else:
                running[name] = copy(cluster, program, name, dies)

    for _ in range(cluster.rounds):
        end = time.monotonic() + 10
        while time.monotonic() < end:
            replace_dead()
            let_pass(0.2)
        cluster.restart(cluster.leader())
    cluster.say(f"{number} programs died")
    writer.stop()
    for program in running.values():
        program.stop()
    last = copy(cluster, "last-copier", "copier0", "", at_once=1000)

    def is_copied() -> bool:
        offsets = cluster.log.describe_group("copiers").offsets
        return bool(offsets) and all(each.lag == 0 for each in offsets)

    cluster.expect(until(is_copied, every=0.5), "the copiers do not come to the end")
    last.stop()
    let_pass(TRANSACTION_TIMEOUT_S + 1)  # Let the dead programs' open transactions time out.
    cluster.examine()
    source = cluster.last_reads("source", each_leads=False)
    copies = cluster.last_reads("copy", each_leads=False)
    copied = check_copies(*source.values(), *copies.values())
    cluster.say(f"{copied.acknowledged} records are copied")
    cluster.findings.add_all(copied)


def copy(cluster: Cluster, name: str, transactional_id: str, dies: str, at_once: int = 20) -> ClientProcess:
    return cluster.client(
        "transaction_clients.copier",
        name,
        source="source",
        target="copy",
        group="copiers",
        transactional_id=transactional_id,
        at_once=at_once,
        dies=dies,
    )


@case(
    "shared-transactional-id",
    published=REDPANDA,
    holds="no transaction is torn or visible after an abort",
    minutes=1.5,
    rounds=5,
)
def shared_transactional_id(cluster: Cluster) -> None:
    """Three programs use one transactional id and fence each other, while leaders are killed."""
    for number in range(3):
        cluster.transactions(f"transactions{number}", transactional_id="shared", pause_s=0.005)
    cluster.reader()
    cluster.writer(rate=100)
    for _ in range(cluster.rounds):
        let_pass(7)
        cluster.restart(cluster.leader())
    cluster.examine()
