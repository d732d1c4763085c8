"""Builds every ``raftlog`` command that a message suggests, so that the command is safe to paste.

A command without ``--cluster`` acts on the default cluster, which may not be the one that the message is
about. :func:`shell_command` therefore requires the cluster's name.

Some code, such as a state machine, does not know that name, and passes :data:`UNKNOWN_CLUSTER`. Its commands
end in the placeholder ``--cluster NAME``, which the client or the command line fills in before it shows the
error. Where nothing fills it in, as in a response to a Kafka client, the user sees that a name is needed.

``tests/style/test_suggested_commands.py`` rejects commands that are written out elsewhere.
"""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final, TypeAlias

from raftlog.errors import RaftlogError
from raftlog.util.visible import shell_word

UNKNOWN_CLUSTER: Final = "NAME"
"""Stands in for the cluster's name in a suggested shell command, if the code that builds the command does not
know the name. :func:`fill_in_cluster` later replaces it.
"""
_NEEDS_RAY: Final = re.compile(
    r"raftlog (start|autostart|restart|shutdown|rebalance|deploy|deployments|archive restore|ca)( |$)"
)
"""Matches the commands that work only inside the Ray cluster, and reject ``--servers``."""
_WITH_PLACEHOLDER: Final = re.compile(rf"`(raftlog [\w -]+) --cluster {UNKNOWN_CLUSTER}`")

Option: TypeAlias = tuple[str, object]
"""A command-line option as (name, value). True gives a bare flag, and None or False omits the option."""


def shell_command(command: str, /, *arguments: object, cluster: str, **options: object) -> str:
    """Format a command for a cluster, in backticks, for a user to copy.

    Args:
        command: The fixed words, such as "raftlog queues delete".
        arguments: The positional values.
        cluster: The cluster's name as ``log.name`` has it, or :data:`UNKNOWN_CLUSTER`.
        options: ``group="a"`` becomes ``--group a``, and ``from_=1`` becomes ``--from 1``. True becomes a
            flag, and None and False are omitted.
    """
    named = [("--" + name.rstrip("_").replace("_", "-"), value) for name, value in options.items()]
    # ``cluster`` is normally the cluster's name. If the client connected from outside Ray, it is instead a
    # list of host:port addresses. A colon tells the two apart, because a cluster's name never contains one.
    if ":" not in cluster:
        named.append(("--cluster", None if is_implied(cluster) else cluster))
    elif _NEEDS_RAY.match(command):
        named.append(("--cluster", UNKNOWN_CLUSTER))
    else:
        command = command.replace(" ", f" --servers {shell_word(cluster)} ", 1)
    return f"`{command_line(command, arguments, named)}`"


def is_implied(cluster: str) -> bool:
    """Return whether a ``raftlog`` command acts on this cluster even without the ``--cluster`` option.

    That is true only for the name "default", and only if RAFTLOG_CLUSTER does not select another cluster.
    """
    default_cluster = os.environ.get("RAFTLOG_CLUSTER") or "default"
    return cluster == "default" and default_cluster == "default"


def command_line(command: str, arguments: Iterable[object], options: Iterable[Option]) -> str:
    """Build a shell command line from a command, its arguments and its options.

    Each value is quoted as one shell word. If an argument begins with "-", the arguments are placed after
    "--", so that they cannot be mistaken for options.
    """
    values = [str(argument) for argument in arguments]
    named = []
    for name, value in options:
        if value is True:
            named.append(name)
        elif value is not None and value is not False:
            named += [name, str(value)]

    if any(value.startswith("-") for value in values):
        words = [*named, "--", *values]
    else:
        words = [*values, *named]
    return " ".join([command, *map(shell_word, words)])


def fill_in_cluster(text: str, cluster: str) -> str:
    """Replace the placeholder ``--cluster NAME`` with this cluster, in every command that a message
    suggests.
    """
    return _WITH_PLACEHOLDER.sub(lambda match: shell_command(match[1], cluster=cluster), text)


def for_cluster[E: RaftlogError](error: E, cluster: str) -> E:
    """Fill in the cluster's name in the commands that an error suggests, and return the same error."""
    if (message := fill_in_cluster(error.message, cluster)) != error.message:
        error.message = message
        error.args = (message,)
    if (hint := fill_in_cluster(error.hint, cluster)) != error.hint:
        error.hint = hint
        if "hint" in error.details:
            error.details["hint"] = hint
    return error


@contextmanager
def errors_for_cluster(cluster: str) -> Iterator[None]:
    """Fill in the cluster's name in the suggested commands of any raftlog error that the ``with`` block
    raises. See :func:`for_cluster`.
    """
    try:
        yield
    except RaftlogError as error:
        for_cluster(error, cluster)
        raise
