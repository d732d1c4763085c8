"""Builds the shell commands that are equivalent to the console's actions."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from raftlog.util.commands import Option, command_line, is_implied
from raftlog.util.visible import shell_word

if TYPE_CHECKING:
    from raftlog.api.extension import Bootstrap


class CommandBuilder:
    """Builds shell commands that address the console's cluster as the console's user.

    The commands never contain a password or a token.

    Args:
        bootstrap: The connection details of the console's cluster.
    """

    def __init__(self, bootstrap: Bootstrap) -> None:
        self.variables = "".join(f"{name}={shell_word(value)} " for name, value in _variables(bootstrap))
        """The environment variable assignments to put in front of each ``raftlog`` command."""

    def command(self, prefix: str, values: Sequence[object] = (), options: Iterable[Option] = ()) -> str:
        """Build a command line in which each value is quoted as one word and cannot be mistaken for an
        option.

        Args:
            prefix: The command's first words, such as "raftlog topics create".
            values: The positional arguments.
            options: The options as (name, value) pairs. A name may be repeated.
        """
        return self.variables + command_line(prefix, values, options)


def piped(line: str, command: str) -> str:
    """Return a shell pipeline that sends ``line`` to the standard input of ``command``."""
    return f"printf '%s\\n' {shell_word(line)} | {command}"


def _variables(bootstrap: Bootstrap) -> list[tuple[str, str]]:
    credentials = bootstrap._credentials
    user = [("RAFTLOG_USER", credentials.user)] if credentials is not None and credentials.user else []
    # The brokers were discovered through Ray, so commands need no broker addresses.
    if credentials is None or credentials.server_name:
        return user if is_implied(bootstrap.name) else [("RAFTLOG_CLUSTER", bootstrap.name), *user]
    servers = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in bootstrap.addresses)
    return [("RAFTLOG_SERVERS", ",".join(servers)), *user]
