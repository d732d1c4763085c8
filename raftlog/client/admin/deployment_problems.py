"""Finds the deployments that are down or have failed, for the health check."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from raftlog.client.admin.deployment_reader import reader_for
from raftlog.client.admin.descriptions import TopicDescription
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import NoRay, NotRunning, RaftlogError
from raftlog.util.visible import shell_command, visible

if TYPE_CHECKING:
    from raftlog.deployment.status import DeploymentStatus

CODE_TOPIC: Final = "raftlog.code"
_ERROR_CHARS_MAX: Final = 200


def find_deployment_problems(
    bootstrap: Bootstrap, topics: Iterable[TopicDescription], timeout: float
) -> list[tuple[str, str]]:
    """Ask the deployment supervisor, and return what is wrong and what to do for each problem.

    Deployments can be inspected only through Ray, so a client that has logged in as a user or has connected
    to given servers learns nothing about them.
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
        return [(what, advice or "check Ray's head node; running programs continue meanwhile")]
    return list(deployment_problems(statuses, bootstrap.name))


def deployment_problems(statuses: Iterable[DeploymentStatus], cluster: str) -> Iterator[tuple[str, str]]:
    """Yield what is wrong and what to do for each deployment that is down, is stalled or has failed."""
    option = None if cluster == "default" else cluster
    held = []
    for each in statuses:
        failure = each.last_failure
        error = "" if failure is None else failure.error
        cause = error and f" ({visible(error[:_ERROR_CHARS_MAX])}{'…' * (len(error) > _ERROR_CHARS_MAX)})"
        logs = shell_command("raftlog deployments logs", each.name, cluster=option)
        describe = shell_command("raftlog deployments describe", each.name, cluster=option)
        replicas = f"deployment {each.name} is down, with {each.running} of {each.replicas} replicas running"
        if each.state == "held":
            held.append(each.name)
        elif each.state == "failed":
            yield f"deployment {each.name} has failed{cause}", f"see {logs}, fix the cause, and deploy again"
        elif each.state == "stalled":
            yield f"deployment {each.name} is stalled ({visible(each.detail)})", f"see {describe} and {logs}"
        elif each.state == "restarting":
            yield f"{replicas}{cause}", f"it is being restarted; see {describe}"
        elif each.state == "starting":
            yield replicas + (f" ({visible(each.detail)})" if each.detail else ""), f"see {describe}"
    if held:
        subject = f"deployment {held[0]} is" if len(held) == 1 else f"{len(held)} deployments are"
        resume = shell_command("raftlog deployments resume --held", cluster=option)
        yield f"{subject} held, because the cluster was restored", f"run {resume} if this is the real cluster"
