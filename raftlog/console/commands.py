"""The commands with which a shell does what the console is about to do."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, TypeAlias

from raftlog.telemetry.visible import shell_word

if TYPE_CHECKING:
    from raftlog.client.extension import Bootstrap

Option: TypeAlias = tuple[str, object]
"""Its name and its value. True makes it a flag; with None or False it is left out."""


class Shell:
    """Writes commands for the cluster and the user of a console. They have no password and no token.

    Args:
        bootstrap: how the console reaches its cluster.
    """

    def __init__(self, bootstrap: Bootstrap) -> None:
        self.variables = "".join(f"{name}={shell_word(value)} " for name, value in _variables(bootstrap))
        """What stands before each ``raftlog``."""

    def command(self, fixed: str, values: Sequence[object] = (), options: Iterable[Option] = ()) -> str:
        """A command in which every value is one word, and never an option.

        Args:
            fixed: its first words, such as "raftlog topics create".
            values: its arguments.
            options: a name may occur several times.
        """
        given, named = [str(each) for each in values], []
        for name, value in options:
            if value is not None and value is not False:
                named += [name] if value is True else [name, str(value)]
        words = [*named, "--", *given] if any(each.startswith("-") for each in given) else [*given, *named]
        return self.variables + " ".join([fixed, *map(shell_word, words)])


def piped(line: str, command: str) -> str:
    """A command that gets this line as its input."""
    return f"printf '%s\\n' {shell_word(line)} | {command}"


def _variables(bootstrap: Bootstrap) -> list[tuple[str, str]]:
    credentials = bootstrap.credentials
    user = [("RAFTLOG_USER", credentials.user)] if credentials is not None and credentials.user else []
    if credentials is None or credentials.server_name:  # Ray has said where the brokers are
        is_usual = bootstrap.name == "default" == (os.environ.get("RAFTLOG_CLUSTER") or "default")
        return user if is_usual else [("RAFTLOG_CLUSTER", bootstrap.name), *user]
    servers = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in bootstrap.addresses)
    return [("RAFTLOG_SERVERS", ",".join(servers)), *user]
