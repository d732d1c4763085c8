"""The base of the actors that outlive a program, whose callers may therefore run another release.

Ray's pickle of an actor class names all of the class's methods. If the caller's release lacks one of them,
every call with arguments fails. These actors therefore have the one method ``call``, which passes a request
on to an ordinary object, the *host*. A later release can add methods to the host without breaking a
rolling upgrade.
"""

from __future__ import annotations  # Ray would pickle the types in an actor's signatures.

import inspect
from typing import Any

from raftlog.actors.options import Actor
from raftlog.errors import IncompatibleVersion
from raftlog.util.commands import shell_command
from raftlog.version import software_version


class Delegate:
    """An actor whose callers write ``actor.call.remote("stop", force)`` to run ``host.stop(force)``."""

    host: Any

    async def call(self, method: str, /, *arguments: object, **keywords: object) -> Any:
        """Run a method of the host, and return its result.

        Raises:
            IncompatibleVersion: The host has no such method, because the caller runs a newer release.
        """
        function = getattr(self.host, method, None)
        if function is None:
            raise IncompatibleVersion(
                f"the request {method!r} is not supported by raftlog {software_version()}",
                hint="upgrade raftlog on all nodes before you upgrade your programs",
            )
        result = function(*arguments, **keywords)
        return await result if inspect.iscoroutine(result) else result


def runs_version_1(actor: Actor) -> bool:
    """Return whether raftlog 1.x has created this actor, which this release then cannot call."""
    return not hasattr(actor, "call")


def version_1_error(cluster: str) -> IncompatibleVersion:
    """Return the error for a cluster whose actors raftlog 1.x has created."""
    return IncompatibleVersion(
        f"cluster {cluster!r} is still running with raftlog 1.x, which cannot work together with this "
        f"release ({software_version()})",
        hint=f"stop it with {shell_command('raftlog shutdown', cluster=cluster)} from an environment that "
        "has 1.x; if you have none, run `ray stop` on every node, which keeps all acknowledged records, and "
        f"start Ray again; then run {shell_command('raftlog start --upgrade', cluster=cluster)} (see "
        "docs/operate/upgrade.md)",
    )
