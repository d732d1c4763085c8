"""Finds the deployments that are down or have failed.

The statuses of deployments come from a Ray actor (the deployment supervisor), not from the brokers. The
command line, the console and the metadata actor each call the supervisor in their own way, and pass the
resulting problems to ``judge``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from raftlog.client.admin.deployment_reader import CODE_TOPIC, reader_for
from raftlog.client.admin.descriptions import TopicDescription
from raftlog.client.admin.health.phrases import in_brackets
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import NoRay, NotRunning, RaftlogError
from raftlog.util.commands import shell_command
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.deployment.status import DeploymentStatus


def troubled_deployments(survey: Survey) -> Iterator[Problem]:
    """Report the problems of deployments, which the caller has already fetched and put into the survey."""
    yield from survey.deployments


def find_deployment_problems(
    bootstrap: Bootstrap, topics: Iterable[TopicDescription], timeout: float
) -> list[Problem]:
    """Query the deployment supervisor, and return the problems of the deployments.

    The supervisor can be reached only through Ray. The result is therefore empty for a client that has logged
    in as a user, or that has connected directly to broker addresses.
    """
    # Attaching to Ray takes a second, which clusters that have never had a deployment should not pay.
    has_code = any(topic.name == CODE_TOPIC for topic in topics)
    if not has_code or (reader := reader_for(bootstrap)) is None:
        return []
    try:
        statuses = reader.statuses(timeout)
    except RaftlogError as error:
        advice = "check Ray's head node" if isinstance(error, NoRay | NotRunning) else error.hint
        what = f"deployments are not being supervised ({visible(error.message)})"
        return [
            deployment_problem(what, advice or "check Ray's head node; running programs continue meanwhile")
        ]
    return list(deployment_problems(statuses, bootstrap.name))


def deployment_problems(statuses: Iterable[DeploymentStatus], cluster: str) -> Iterator[Problem]:
    """Report each deployment that is down, is stalled or has failed."""
    held = []
    for status in statuses:
        # A restored cluster holds its deployments, because it may be only a copy of the real one.
        if status.state == "held":
            held.append(status.name)
        else:
            yield from _problem_of(status, cluster)

    if held:
        subject = f"deployment {held[0]} is" if len(held) == 1 else f"{len(held)} deployments are"
        resume = shell_command("raftlog deployments resume --held", cluster=cluster)
        yield deployment_problem(
            f"{subject} held, because the cluster was restored or upgraded",
            f"run {resume} if this is the real cluster, and the programs are ready for this release",
        )


def _problem_of(status: DeploymentStatus, cluster: str) -> Iterator[Problem]:
    """Report a deployment if it has failed, is stalled, or is not running yet."""
    failure = status.last_failure
    cause = in_brackets(None if failure is None else failure.error)
    logs = shell_command("raftlog deployments logs", status.name, cluster=cluster)
    describe = shell_command("raftlog deployments describe", status.name, cluster=cluster)
    down_message = (
        f"deployment {status.name} is down, with {status.running} of {status.replicas} replicas running"
    )

    if status.state == "failed":
        yield deployment_problem(
            f"deployment {status.name} has failed{cause}", f"see {logs}, fix the cause, and deploy again"
        )
    elif status.state == "stalled":
        yield deployment_problem(
            f"deployment {status.name} is stalled ({visible(status.detail)})",
            f"see {describe} and {logs}",
        )
    elif status.state == "restarting":
        yield deployment_problem(f"{down_message}{cause}", f"it is being restarted; see {describe}")
    elif status.state == "starting":
        detail = f" ({visible(status.detail)})" if status.detail else ""
        yield deployment_problem(f"{down_message}{detail}", f"see {describe}")


def deployment_problem(what: str, do: str) -> Problem:
    """Return a problem of the kind "deployment"."""
    return Problem("deployment", "attention", what, do)
