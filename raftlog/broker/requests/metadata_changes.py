"""Decides requests that change the metadata, on the leader of the metadata group."""

from collections.abc import Callable, Sequence
from typing import Any

from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.requests.replies import respond
from raftlog.errors import RaftlogError
from raftlog.net.server import Reply
from raftlog.state.metadata_commands import Command


def propose_changes(
    replica: MetadataReplica,
    decide: Callable[[], Sequence[Command]],
    reply: Reply,
    done: Callable[[], Any],
) -> None:
    """Decide on a request against the leader's latest metadata, and propose the resulting commands.

    If there are no commands, or the request is rejected, the response is sent once the leadership is
    confirmed.

    Args:
        replica: The leading replica of the metadata group.
        decide: Returns the commands, or raises an error to reject the request.
        reply: Receives the response.
        done: Builds the response once all commands are applied.
    """

    def confirmed(_: Any, error: RaftlogError | None) -> None:
        try:
            respond(reply, None if error is not None else done(), error)
        except RaftlogError as failure:
            reply.fail(failure)

    try:
        commands = decide()
    except RaftlogError as refusal:
        replica.reply_when_confirmed(None, refusal, confirmed)
        return
    if commands:
        _propose(replica, commands, reply, done)
    else:
        replica.reply_when_confirmed(None, None, confirmed)


def _propose(
    replica: MetadataReplica, commands: Sequence[Command], reply: Reply, done: Callable[[], Any]
) -> None:
    """Propose the commands in order. Respond when the last one is applied, or with the first error."""
    if not commands:
        respond(reply, done(), None)
        return
    command, *others = commands

    def applied(result: Any, error: RaftlogError | None) -> None:
        if error is not None:
            reply.fail(error)
            return
        try:
            _propose(replica, others, reply, done)
        except RaftlogError as refusal:
            reply.fail(refusal)

    replica.command(command, applied)
