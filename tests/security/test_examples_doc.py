"""Runs the examples in docs/operate/acls.md verbatim. Each of four users can do its work with the
documented permissions, and fails if any one of them is missing.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.errors import PermissionDenied
from raftlog.testing import LocalCluster
from tests.cli.cli_kit import commands_of

pytestmark = pytest.mark.slow

PAGE = (Path(__file__).parents[2] / "docs/operate/acls.md").read_text()
EXAMPLE = re.compile(r"<!-- example: (\w+) -->\n(?:```console\n(.*?)```\n\n)?```python\n(.*?)```", re.DOTALL)
FOUND = EXAMPLE.findall(PAGE)
PROGRAMS = {user: program for user, _, program in FOUND}
COMMANDS = {user: [shlex.split(line)[2:] for line in lines.splitlines()] for user, lines, _ in FOUND if lines}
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
