"""The API of the Deployments pages, which show what ``raftlog deployments list`` and ``describe`` print.

The server adds these routes only if the console may inspect deployments. No route changes anything.
"""

from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final

import msgspec
from aiohttp import web

from raftlog.console.commands import CommandBuilder
from raftlog.console.listing import paginate
from raftlog.console.site import SITE, json_response
from raftlog.deployment import wording
from raftlog.deployment.status import DeploymentStatus, VersionStatus
from raftlog.errors import UnknownDeployment
from raftlog.util.commands import Option

routes = web.RouteTableDef()

_SORTS: Final = {
    name: attrgetter(name) for name in ("name", "version", "state", "running", "restarts", "lag")
}


@routes.get("/api/deployments")
async def deployments(request: web.Request) -> web.Response:
    """Return one page of the list of deployments."""
    statuses = await _statuses(request)
    return json_response(paginate(request, statuses, _search_text, _SORTS, convert=_row))


@routes.get("/api/deployments/{name}")
async def deployment(request: web.Request) -> web.Response:
    """Return the details of one deployment, and the commands that manage it."""
    name = request.match_info["name"]
    status = next((each for each in await _statuses(request) if each.name == name), None)
    if status is None:
        raise UnknownDeployment(f"there is no deployment {name!r}")
    details = {
        "versions": [_version(version) for version in reversed(status.versions)],
        "commands": list(_commands(status, request.app[SITE].shell)),
    }
    return json_response(msgspec.structs.asdict(status) | details)


async def _statuses(request: web.Request) -> list[DeploymentStatus]:
    watcher = request.app[SITE].deployments
    assert watcher is not None, "these routes must not exist without a watcher"
    return await watcher.statuses()


def _search_text(status: DeploymentStatus) -> str:
    return " ".join([status.name, status.state, *(loop.group for loop in status.loops)])


def _row(status: DeploymentStatus) -> dict[str, Any]:
    fields = ("name", "version", "new_version", "state", "running", "replicas", "restarts", "lag")
    return {name: getattr(status, name) for name in fields} | {
        "last_error": wording.last_error(status),
        "loops": [{"kind": loop.kind, "group": loop.group, "topics": loop.topics} for loop in status.loops],
    }


def _version(version: VersionStatus) -> dict[str, Any]:
    return {
        "number": version.number,
        "outcome": version.outcome,
        "error": version.error,
        "note": wording.version_note(version),
        "created_ms": version.created_ms,
        "code_bytes": version.code_bytes,
        "replicas": version.program.replicas,
        "reserves": wording.reserves(version.program),
        "command": wording.command_line(version.program),
    }


def _commands(status: DeploymentStatus, shell: CommandBuilder) -> Iterator[tuple[str, str]]:
    """Yield the purpose and the text of each command that applies to a deployment in its current state."""

    def command(prefix: str, *options: Option) -> str:
        return shell.command(prefix, [status.name], options)

    logs = "raftlog deployments logs"
    # An option whose value is None is left out of the command.
    replica = ("--replica", 0 if status.replicas > 1 else None)
    yield "Show this page in a terminal", command("raftlog deployments describe")
    yield "Show the output of the latest run", command(logs, replica, ("--follow", True))
    yield "Show the output of the run that ended last", command(logs, replica, ("--previous", True))

    if status.state == "deleting":
        return
    if status.state not in ("paused", "held", "failed"):
        yield "Stop the program until you resume it", command("raftlog deployments pause")
    elif status.version is not None or status.state != "failed":  # a failed first deploy cannot be resumed
        yield "Start the program", command("raftlog deployments resume")
    # ``new_version`` is set while a deploy is in progress.
    if (target := status.rollback_version) is not None and status.new_version is None:
        yield f"Deploy version {target} again", command("raftlog deployments rollback", ("--to", target))
    yield "Stop the program, and delete its code", command("raftlog deployments delete")
