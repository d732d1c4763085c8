"""Collects the fields that commands print with ``--json``, from a cluster that has one of everything.

``surface.py`` also runs this with the code of an earlier release, so the setup uses only the API of 0.1.0.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import Mock

from typer.testing import CliRunner
from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.config import BrokerConfig
from raftlog.controller.controller import PlannedMove
from raftlog.testing.local_cluster import LocalCluster

ONLINE = {
    "acls check ann read topic orders": "",
    "acls list": "",
    "archive check {archive}": "",
    "archive cuts {archive} --cluster local": "[].state",
    "archive mark point": "",
    "archive points {archive} --cluster local": "[].state",
    "archive status": "",
    "archive verify point": "",
    "consume orders": "",
    "dead-letters list jobs": "[].id",
    "tasks retry jobs {failed}": "",
    "dead-letters show jobs {letter}": "",
    "dead-letters retry jobs {letter}": "",
    "dead-letters remove jobs {letter}": "",
    "deploy embed python --no-working-dir": "",
    "deployments describe embed": "",
    "deployments list": "",
    "deployments rollback embed": "",
    "groups describe readers": ".members[].member_id",
    "groups list": "[].members[].member_id",
    "groups reset idle orders --to earliest": "",
    "health --lag 0": ".problems[].kind",
    "health --ready": "",
    "queues describe jobs": ".partitions[].partition",
    "queues list": "[].partitions[].partition",
    "quotas set producer_byte_rate=1000 consumer_byte_rate=1000 --user ann": "",
    "quotas remove consumer_byte_rate --user ann": "",
    "quotas list": "",
    "rebalance --dry-run": "",
    "schedules set jobs nightly value --every 1d": "",
    "schedules list": "",
    "security": "",
    "status": ".health.state",
    "tasks list jobs": "[].id",
    "tasks show jobs {task}": "",
    "tasks remove jobs {task}": "",
    "topics describe orders": "",
    "topics list": "",
    "transactions describe payment": "",
    "transactions list": "[].state",
    "transactions list --topic ledger": "[].first_offset",
    "users list": "",
}
"""Maps each command line to a JSON field to wait for, or to "" if there is none.

The commands run in this order, and each is repeated until it prints its field.
"""
OFFLINE = "verify {data}"
IDS = {"{letter}": "dead-letters list jobs", "{task}": "tasks list jobs --state waiting"}
"""Maps a placeholder for an id to the command line that lists such ids. The first listed id is used."""
KEYED_BY_DATA = frozenset({"config", "faults", "lag", "limits", "settings", "waits_for", "workers"})
"""The JSON objects whose keys are data, such as group names, and not field names."""


def json_fields(commands: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return field paths such as ``.members[].host`` for each command line that this release supports.

    Args:
        commands: The release's commands, as ``surface.py`` describes them.
    """
    with TemporaryDirectory() as scratch:
        data, archive = Path(scratch, "data"), Path(scratch, "archive").as_uri()
        config = BrokerConfig(archive=archive, archive_interval_ms=1000)
        with LocalCluster(data_dir=data, config=config) as cluster, one_of_everything(cluster) as failed:
            shell = Shell(cluster, {"{data}": str(data), "{archive}": archive, "{failed}": failed})
            found = {line: shell.fields(line, late) for line, late in ONLINE.items() if fits(line, commands)}
        (report,) = shell.printed(OFFLINE).values()
    return found | {OFFLINE: sorted({*paths(report, ".*")})}


def command_of(line: str, commands: Mapping[str, Any]) -> str | None:
    """Return the name of the command that a line runs, or None if this release lacks it."""
    names = (" ".join(["raftlog", *line.split()[:words]]) for words in (2, 1))
    return next((name for name in names if name in commands), None)


def fits(line: str, commands: Mapping[str, Any]) -> bool:
    """Return whether this release has the line's command and all of its options."""
    options = commands.get(command_of(line, commands), {}).get("option", [])
    needed = {"--json", *(word for word in line.split() if word.startswith("--"))}
    return needed <= {name for each in options for name in each["names"]}


@contextmanager
def one_of_everything(cluster: LocalCluster) -> Iterator[str]:
    """Create one of every kind of object, and yield the id of a failed task. Three tasks have failed, and two
    are waiting.
    """
    with Log(cluster.bootstrap) as log:
        for topic in ("orders", "ledger", "jobs"):
            log.create_topic(topic, partitions=1)
        log.add_user("ann", "secret")
        log.allow("ann", "read", "topic", "orders")
        with log.producer() as producer:
            producer.send("orders", b"value")
            for _ in range(5):
                producer.send("jobs", b"value")
        for group in ("idle", "readers"):
            log.commit_offsets(group, {("orders", 0): 0})
        with log.queue("jobs") as queue:
            for _ in range(3):
                (task,) = queue.take(timeout=PATIENCE_S)
                task.fail("on purpose")
        with (
            log.consumer("orders", group="readers", auto_commit=False) as consumer,
            log.producer(transactional_id="payment", transaction_timeout_ms=600_000) as producer,
            producer.transaction() as transaction,
        ):
            consumer.poll(timeout=PATIENCE_S)
            transaction.send("ledger", b"value")
            producer.flush()
            yield task.id


def supervisor(_cluster: str) -> Mock:
    """Return a mock of the deployment supervisor, because the real one needs Ray.

    Its status has a failure, a version, a job and a loop, so that the fields of each are printed.
    """
    from raftlog.deployment.declaration import Failure, Program
    from raftlog.deployment.status import DeploymentStatus, DeployTicket, JobStatus, LoopStatus, VersionStatus

    status = DeploymentStatus(
        *("embed", "running", 1, None, None, "", 1, 1, 0, 0, Failure(0, 1, "error")),
        versions=(VersionStatus(1, Program(("python",)), 0, 0, "succeeded", None, True),),
        jobs=(JobStatus("job", 1, 0, 1, "running", None, None, None, None, None),),
        loops=(LoopStatus("queue", "workers", ("jobs",), 0, 0, 0, 0, None),),
    )
    client = Mock()
    client.deploy.return_value = client.rollback.return_value = DeployTicket(1, True)
    client.status.return_value, client.statuses.return_value = status, [status]
    return client


class Shell:
    """Runs command lines against a cluster.

    Args:
        known: Maps placeholders in the command lines to their values.
    """

    def __init__(self, cluster: LocalCluster, known: Mapping[str, str]) -> None:
        self._known = known
        self._session = Session(
            connect=lambda _: Log(cluster.bootstrap),
            start=None,
            shutdown=None,
            plan=lambda *_: [PlannedMove("orders", 0, (0,), (1,), 100, "balance")],
            **({"supervisor": supervisor} if hasattr(Session, "supervisor") else {}),
        )

    def printed(self, line: str) -> Any:
        """Run a command line, and return its parsed JSON output, or None if it printed nothing."""
        words = [
            self.printed(IDS[word])[0]["id"] if word in IDS else self._known.get(word, word)
            for word in line.split()
        ]
        done = CliRunner().invoke(app, [*words, "--json"], obj=self._session, catch_exceptions=False)
        return json.loads(done.stdout or "null")

    def fields(self, line: str, late: str) -> list[str]:
        """Repeat a command line until it prints the field ``late``, and return the paths of all fields seen.

        Fields under ``.problems[]`` are left out unless ``late`` is one of them, because a slow machine can
        cause temporary health problems.
        """
        found: set[str] = set()

        def has_all() -> bool:
            found.update(paths(self.printed(line)))
            return not late or late in found

        until(f"`raftlog {line}` prints {late}", has_all)
        assert found, f"`raftlog {line}` has printed nothing"
        return sorted(each for each in found if ".problems[]" not in each or ".problems[]" in late)


def paths(value: Any, above: str = "") -> Iterator[str]:
    """Yield the path of every field in a JSON value."""
    if isinstance(value, list):
        for each in value:
            yield from paths(each, f"{above}[]")
    elif isinstance(value, dict):
        for name, each in value.items():
            yield f"{above}.{name}"
            if name not in KEYED_BY_DATA:
                yield from paths(each, f"{above}.{name}")
