"""Builds the shell commands that are equivalent to the console's actions."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, TypeAlias

from raftlog.util.visible import shell_word

if TYPE_CHECKING:
    from raftlog.api.extension import Bootstrap

Option: TypeAlias = tuple[str, object]
"""A command-line option as (name, value). True gives a bare flag, and None or False omits the option."""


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
        given, named = [str(each) for each in values], []
        for name, value in options:
            if value is not None and value is not False:
                named += [name] if value is True else [name, str(value)]
        words = [*named, "--", *given] if any(each.startswith("-") for each in given) else [*given, *named]
        return self.variables + " ".join([prefix, *map(shell_word, words)])


def piped(line: str, command: str) -> str:
    """Return a shell pipeline that sends ``line`` to the standard input of ``command``."""
    return f"printf '%s\\n' {shell_word(line)} | {command}"


def _variables(bootstrap: Bootstrap) -> list[tuple[str, str]]:
    credentials = bootstrap.credentials
    user = [("RAFTLOG_USER", credentials.user)] if credentials is not None and credentials.user else []
    # The brokers were discovered through Ray, so commands need no broker addresses.
    if credentials is None or credentials.server_name:
        is_usual = bootstrap.name == "default" == (os.environ.get("RAFTLOG_CLUSTER") or "default")
        return user if is_usual else [("RAFTLOG_CLUSTER", bootstrap.name), *user]
    servers = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in bootstrap.addresses)
    return [("RAFTLOG_SERVERS", ",".join(servers)), *user]
