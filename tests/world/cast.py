"""The clients that run throughout a world (one randomized test of a real cluster). Each is a process with its
own history.

A killed client restarts as a new client with the next number in its name, because it does not know what it
had sent.
"""

import signal
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftlog.client.cluster.cluster_client import Bootstrap
from tests.published.client_process import ClientProcess
from tests.published.history import Event, merge

CLIENTS: Final = "tests.world.clients"
LAST: Final = "last-"
"""The name prefix of the clients that read everything back at the end."""


@dataclass(frozen=True)
class Part:
    """The description of one client.

    Args:
        name: The name of its processes, to which a number is appended.
        role: The function that it runs, as :func:`tests.published.client.main` expects it.
        arguments: The role's arguments.
        counts: The kind of event that shows its progress, or "" if its progress is not checked.
        writes: Whether it is a writer. Writers are stopped first, so that the other clients can catch up.
    """

    name: str
    role: str
    arguments: Mapping[str, Any]
    counts: str = ""
    writes: bool = False


def parts(servers: str, folder: Path) -> list[Part]:
    """Return all clients of a world.

    Args:
        servers: The bootstrap servers for Kafka clients.
        folder: The folder that holds the histories.
    """
    kafka: dict[str, Any] = {"servers": servers}

    def writer(name: str, role: str, **arguments: Any) -> Part:
        return Part(name, role, arguments, "acknowledged", writes=True)

    return [
        writer("writer", "plain_clients.writer", rate=15),
        writer("orders-writer", "plain_clients.writer", topic="orders", rate=15),
        writer("table-writer", "keyed_clients.writer", topic="table", rate=20),
        writer("kafka-writer", "kafka_clients.writer", rate=10, **kafka),
        writer("late-writer", f"{CLIENTS}.latest.writer", topic="late"),
        writer("tasks-writer", f"{CLIENTS}.tasks.putter", topic="tasks"),
        writer("shared-writer", f"{CLIENTS}.tasks.putter", topic="shared", group="shared"),
        Part(
            "transactions",
            "transaction_clients.transactions",
            {"transactional_id": "transactions", "pause_s": 0.5},
            "committed",
            writes=True,
        ),
        Part(
            "kafka-transactions",
            "kafka_clients.transactions",
            {"pause_s": 0.5, "request_timeout_ms": 10_000, **kafka},
            "committed",
            writes=True,
        ),
        Part("remaker", f"{CLIENTS}.remade.remaker", {"topic": "again"}, "found", writes=True),
        Part("impatient", f"{CLIENTS}.impatient.writer", {"topics": ("t", "quick")}, writes=True),
        Part("reader", "plain_clients.reader", {}, "read"),
        Part("auto-member", f"{CLIENTS}.impatient.member", {"topic": "orders", "group": "auto"}),
        Part("member", "plain_clients.member", {}, "position committed"),
        Part("watcher", "plain_clients.watcher", {"pause_s": 2}, "positions"),
        Part("kafka-member", "kafka_clients.reader", {"group": "kafka", "protocol": "consumer", **kafka}),
        Part("table-reader", "keyed_clients.table_reader", {"topic": "table", "pause_s": 15}),
        Part("follower", f"{CLIENTS}.following.follower", {"topic": "table"}),
        *(
            Part(name, f"{CLIENTS}.latest.member", {"topic": "late", "group": "late"})
            for name in ("late-member", "late-member-b")
        ),
        Part(
            "keeper",
            f"{CLIENTS}.outside.keeper",
            {"topic": "orders", "partitions": 2, "folder": folder, "kept": "keeper.*.jsonl"},
            "kept",
        ),
        *(
            Part(
                f"processor{each}",
                f"{CLIENTS}.pipeline.processor",
                {"source": "orders", "target": "invoices", "group": "billing"},
            )
            for each in range(2)
        ),
        *(
            Part(
                f"worker{each}",
                f"{CLIENTS}.tasks.worker",
                {"topic": "tasks", "target": "done", "transactional_id": f"worker{each}"},
            )
            for each in range(2)
        ),
        Part(
            "sharer",
            f"{CLIENTS}.shares.sharer",
            {"topic": "shared", "group": "shared", **kafka},
        ),
    ]


class Cast:
    """Starts, restarts and stops the client processes of a world.

    Args:
        folder: The folder for the clients' histories.
        bootstrap: Returns the connection details of the current cluster.
    """

    def __init__(self, folder: Path, bootstrap: Callable[[], Bootstrap]) -> None:
        self._folder, self._bootstrap = folder, bootstrap
        self._plays: dict[str, tuple[Part, ClientProcess]] = {}
        self._all: list[ClientProcess] = []
        self._changing = threading.Lock()

    def begin(self, parts: Iterable[Part]) -> None:
        """Start a new process for each of these clients."""
        for part in parts:
            number = 1 + sum(each.name.rpartition(".")[0] == part.name for each in self._all)
            self._plays[part.name] = part, self.start(f"{part.name}.{number}", part.role, **part.arguments)

    def start(self, name: str, role: str, **arguments: Any) -> ClientProcess:
        process = ClientProcess(self._folder, role, name, self._bootstrap(), arguments)
        self._all.append(process)
        return process

    @property
    def names(self) -> list[str]:
        return sorted(self._plays)

    def playing(self, name: str) -> ClientProcess:
        return self._plays[name][1]

    def restart(self, name: str) -> None:
        """Kill a client, and start a new process for it."""
        with self._changing:
            part, process = self._plays[name]
            process.kill()
            self.begin([part])

    def counts(self) -> dict[str, tuple[ClientProcess, str]]:
        """Return the process and the kind of progress event of each client that must make
        progress, by name.
        """
        return {name: (process, part.counts) for name, (part, process) in self._plays.items() if part.counts}

    def end(self, *, writers: bool) -> list[str]:
        """Stop either the writers or the other clients gracefully.

        Returns:
            The names of the clients that did not stop.
        """
        chosen = {name: process for name, (part, process) in self._plays.items() if part.writes is writers}
        for process in chosen.values():
            process.end()
        stuck = []
        for name, process in chosen.items():
            try:
                process.stop()
            except RuntimeError:
                stuck.append(name)
            del self._plays[name]
        return stuck

    def failed(self) -> list[str]:
        """Return the names and exit codes of the clients that crashed or exited with an unexpected error."""
        return [
            f"{each.name} ({each.process.exit_code})"
            for each in self._all
            if each.process.exit_code not in (None, 0, -signal.SIGKILL, -signal.SIGTERM)
        ]

    def kill(self) -> None:
        """Kill all clients."""
        for process in self._all:
            process.kill()

    def events(self) -> list[Event]:
        """Return the merged histories of all clients except the final readers."""
        mine = [each for each in self._all if not each.name.startswith(LAST)]
        return merge((each.name, each.events()) for each in mine)
