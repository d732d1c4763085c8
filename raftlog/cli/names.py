"""The ``--quiet`` option of the list commands, which prints only names, for use in scripts."""

from collections.abc import Iterable
from typing import Annotated

from raftlog.cli.flags import flag_option
from raftlog.cli.session import write_out

QuietOption = Annotated[bool, flag_option("--quiet", "-q", help="Print only the names, one per line.")]


def print_names(names: Iterable[str]) -> None:
    """Print one name per line."""
    write_out("".join(f"{name}\n" for name in names).encode())
