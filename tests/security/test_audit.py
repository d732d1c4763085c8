"""Tests the content of the audit log, and how it condenses a flood of events."""

import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftlog.security.acls import ANY_NAME, CLUSTER_NAME, Operation, Resource
from raftlog.security.audit import LINES_MAX, REPEAT_S, Audit
from raftlog.security.users import Client
from simulator.environment.loop import SimLoop

ANN = Client("User:ann", "10.0.0.7")


class Watched:
    """An audit log in virtual time."""

    def __init__(self, loop: SimLoop, caplog: pytest.LogCaptureFixture) -> None:
        caplog.set_level(logging.INFO, "raftlog.audit")
        self.audit = Audit()
        self._loop = loop
        self._caplog = caplog

    def do(self, work: Callable[[Audit], object]) -> list[str]:
        """Call ``work`` with the audit log, and return the lines that it logs."""

        async def run() -> None:
            work(self.audit)

        self._caplog.clear()
        self._loop.run_until_complete(run())
        return self.lines

    def wait(self) -> list[str]:
        """Advance time past the interval for repeated events, and return the lines logged meanwhile."""
        self._caplog.clear()
        self._loop.run_for(REPEAT_S + 1)
        return self.lines

    @property
    def lines(self) -> list[str]:
        return [record.getMessage() for record in self._caplog.records]

    @property
    def fields(self) -> dict[str, Any]:
        """The structured fields of the most recent line."""
        found: dict[str, Any] = self._caplog.records[-1].__dict__["fields"]
        return found


@pytest.fixture
def watched(caplog: pytest.LogCaptureFixture) -> Iterator[Watched]:
    loop = SimLoop(1)
    yield Watched(loop, caplog)
    loop.close()


def refuse(audit: Audit, name: str = "orders", client: Client = ANN) -> None:
    audit.refused(client, Operation.WRITE, Resource.TOPIC, name)


def test_denial_logs_the_user_address_and_operation(watched: Watched) -> None:
    assert watched.do(refuse) == ["User:ann from 10.0.0.7 may not write topic orders"]
    assert watched.fields == {
        "principal": "User:ann",
        "host": "10.0.0.7",
        "operation": "write",
        "resource": "topic",
        "name": "orders",
    }
    cluster = watched.do(lambda audit: audit.refused(ANN, Operation.ALTER, Resource.CLUSTER, CLUSTER_NAME))
    assert cluster == ["User:ann from 10.0.0.7 may not alter cluster"]
    anywhere = watched.do(lambda audit: audit.refused(ANN, Operation.WRITE, Resource.TOPIC, ANY_NAME))
    assert anywhere == ["User:ann from 10.0.0.7 may not write topics"]
    assert watched.audit.refusals == {"write": 2, "alter": 1}


def test_a_flood_of_denials_is_logged_as_one_line_with_a_count(watched: Watched) -> None:
    assert len(watched.do(lambda audit: [refuse(audit) for _ in range(1000)])) == 1
    assert watched.wait() == ["User:ann from 10.0.0.7 may not write topic orders (999 more times)"]
    assert watched.fields["times"] == 999
    assert watched.wait() == []
    assert len(watched.do(refuse)) == 1, "after a quiet interval, the event should be logged again at once"
    assert watched.audit.refusals == {"write": 1001}


def test_a_flood_of_different_refusals_takes_little_memory(watched: Watched) -> None:
    lines = watched.do(lambda audit: [refuse(audit, f"t{number}") for number in range(3 * LINES_MAX)])
    assert len(lines) == LINES_MAX
    assert watched.wait() == [
        f"{2 * LINES_MAX} further denials and failed logins were not logged, because there were too many"
    ]


def test_name_cannot_inject_a_log_line(watched: Watched) -> None:
    (line,) = watched.do(lambda audit: refuse(audit, "a\nb", Client("User:x\ny", "10.0.0.7")))
    assert "\n" not in line


def test_suppressed_counts_are_written_at_the_end(watched: Watched) -> None:
    watched.do(lambda audit: [audit.login_failed("10.0.0.7", "ann", "PLAIN", "wrong") for _ in range(3)])
    assert watched.do(lambda audit: audit.close()) == [
        "login as 'ann' by PLAIN from 10.0.0.7 failed: wrong (2 more times)"
    ]
    assert watched.wait() == []
    assert watched.audit.failed_logins == 3
