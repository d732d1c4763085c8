"""A stand-in for the deployment supervisor, and statuses for it to return."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

import raftlog
from raftlog.console import deployment_watcher, server
from raftlog.deployment.declaration import Failure, Program
from raftlog.deployment.status import DeploymentStatus, JobStatus, LoopStatus, VersionStatus

NOW_MS = 1_750_000_000_000


class FakeReader:
    """A fake source of deployment statuses.

    ``statuses()`` raises ``result`` if it is an exception, calls it if it is a function, and else returns it.
    """

    def __init__(self, result):
        self.result = result
        self.calls = 0

    def statuses(self, timeout):
        self.calls += 1
        result = self.result
        if isinstance(result, Exception):
            raise result
        return result() if callable(result) else result


@contextmanager
def console_with(log: raftlog.Log, reader: FakeReader, write: bool = False) -> Iterator[server.Console]:
    """Start a console that gets its deployments from ``reader``, and does not cache them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server, "reader_for", lambda _: reader)
        patch.setattr(deployment_watcher, "CACHE_TTL_S", 0)
        with raftlog.console(log, write=write) as console:
            yield console


def version(number, command=("python", "embed.py"), **changes):
    """Return a version whose deploy has succeeded."""
    return replace(VersionStatus(number, Program(command), NOW_MS, 2048, "succeeded", None, True), **changes)


def loop(group, kind="process", topic="texts", **changes):
    """Return the status of a deployed program's processing loop that has handled some records."""
    return replace(LoopStatus(kind, group, (topic,), 40, 0, 0, 7, None), **changes)


def status(name, **changes):
    """Return a deployment whose first version is running."""
    job = JobStatus(f"raftlog-{name}-1", 1, 0, 1, "running", "ab" * 28, "10.0.0.7", NOW_MS, None, 1.0)
    running = DeploymentStatus(
        name, "running", 1, None, None, "", 1, 1, 0, 7, None, (version(1),), (job,), (loop(name),)
    )
    return replace(running, **changes)


def after_failed_deploy(name, error, command=("python", "embed.py"), **changes):
    """Return a deployment whose first version is still running, because the second did not start."""
    failed = version(2, command, outcome="failed", error=error, has_opened_gate=False)
    failure = Failure(NOW_MS, 2, f"version 2 did not start: {error}")
    return status(name, versions=(version(1), failed), last_failure=failure, **changes)
