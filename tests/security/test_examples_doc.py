"""Grants the ACLs in docs/operate/security.md verbatim. Each of four users can do its work with the
documented permissions, and fails if any one of them is missing.
"""

import shlex
from collections.abc import Iterator
from itertools import groupby

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.errors import PermissionDenied
from raftlog.testing import LocalCluster
from tests.cli.cli_kit import commands_of
from tools import manual

pytestmark = pytest.mark.slow

PROGRAMS = {
    "administrator": """
for name in ("videos", "orders", "invoices", "orders.dead"):
    log.create_topic(name, exist_ok=True)
log.queue("videos", group="render").create()  # also creates videos.results and videos.dead
""",
    "caller": """
with log.queue("videos", group="render") as queue:
    task_id = queue.put(b"cat.mp4")
""",
    "worker": """
with log.queue("videos", group="render", retries=0) as queue:
    for task in queue.take(1):
        with task:  # if the value is not valid UTF-8, the task becomes a dead letter
            task.result = task.value.decode().upper().encode()
    queue.flush()
""",
    "result": """
with log.queue("videos", group="render") as queue:
    print(queue.result(task_id), queue.status(task_id))
""",
    "pipeline": """
def to_invoice(record):
    return b"%d EUR" % int(record.value)  # a value that is not a number becomes a dead letter


log.process("orders", "invoices", group="billing", fn=to_invoice, retries=0, until="end").wait()
""",
    "nightly": """
with log.run("nightly-2026-12-22") as run:
    run.step("count", sum, [1, 2, 3])

with log.run("nightly-2026-12-22") as run:  # opens the run again, as after a crash
    print(run.step("count", sum, [1, 2, 3]))  # prints the stored result
    run.forget()  # deletes the run's topic
""",
}
GRANTS = [shlex.split(line)[2:] for line in manual.example("permissions").splitlines()]
COMMANDS = {user: list(commands) for user, commands in groupby(GRANTS, key=lambda words: words[2])}
RIGHTS = [
    (user, operation, *words[4:])
    for user, commands in COMMANDS.items()
    for words in commands
    for operation in words[3].split(",")
]


class Example:
    """A cluster that is set up as the page describes."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.log = cluster.log
        self.printed: list[tuple[object, ...]] = []
        self._command = commands_of(cluster, "root", "root")
        exec(PROGRAMS["administrator"], {"log": self.log})

    def allow(self, user: str) -> None:
        for words in COMMANDS[user]:
            self.command(*words)

    def command(self, *words: str) -> None:
        # The command asks for confirmation before it adds the first ACL.
        result = self._command(*words, input="y\n")
        assert result.exit_code == 0, result.output

    def connect(self, user: str) -> raftlog.Log:
        return raftlog.connect(servers=self.cluster.servers, user=user, password=user)

    def run(self, user: str) -> None:
        with self.connect(user) as log:
            exec(PROGRAMS[user], {"log": log, "print": lambda *values: self.printed.append(values)})

    def values(self, topic: str) -> list[bytes]:
        with self.log.consumer(topic) as consumer:
            return [record.value for record in consumer.records(until="end")]

    # Each of the following methods runs one user's program on every kind of input that it may get, and checks
    # the results.

    def worker(self) -> None:
        with self.log.queue("videos", group="render") as queue:
            good = queue.put(b"dog.mp4")
            self.run("worker")
            assert queue.result(good, PATIENCE_S) == b"DOG.MP4"
            queue.put(b"\xff")
            self.run("worker")
        assert self.values("videos.dead") == [b"\xff"]

    def caller(self) -> None:
        with self.connect("caller") as log:
            names = {"log": log, "print": lambda *values: self.printed.append(values)}
            exec(PROGRAMS["caller"], names)
            exec(PROGRAMS["worker"], {"log": self.log})
            exec(PROGRAMS["result"], names)
        assert self.printed == [(b"CAT.MP4", "finished")]

    def pipeline(self) -> None:
        with self.log.producer() as producer:
            producer.send_batch("orders", [b"12", b"twelve"])
        self.run("pipeline")
        assert (self.values("invoices"), self.values("orders.dead")) == ([b"12 EUR"], [b"twelve"])

    def nightly(self) -> None:
        self.run("nightly")
        assert self.printed == [(6,)]
        assert not [name for name in self.log.topics() if name.startswith("raftlog.runs")]


@pytest.fixture
def example() -> Iterator[Example]:
    with LocalCluster(users={name: name for name in ("root", *COMMANDS)}, super_users=["root"]) as cluster:
        yield Example(cluster)


def test_all_four_users_can_do_their_work(example):
    assert list(COMMANDS) == ["caller", "worker", "pipeline", "nightly"]
    for user in COMMANDS:
        example.allow(user)
        example.printed.clear()
        getattr(example, user)()
    replicas = [each for broker in example.cluster._brokers.values() for each in broker.replicas]
    (videos,) = (each for each in replicas if each.log.spec.topic == "videos")
    assert videos.machine.queues.queue("render").protects_from_retention, (
        "retention should keep the queue's unfinished tasks"
    )


@pytest.mark.parametrize("right", RIGHTS, ids=" ".join)
def test_each_permission_is_needed(example, right):
    example.allow(right[0])
    example.command("acls", "remove", "allow", *right)
    user, operation, *resource = right
    # The removed permission implied "describe". Grant "describe" separately, to show that the user needs more
    # than that.
    if operation != "describe":
        example.command("acls", "allow", user, "describe", *resource)
    with pytest.raises(PermissionDenied, match=f"User:{user} may not"):
        getattr(example, user)()
