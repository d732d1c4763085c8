"""The marker of an unfinished ``raftlog groups rewind --to``, which is stored in the metadata of offsets.

Such a rewind takes several steps. Its first step commits the new offsets together with the marker, and its
last step commits them again without it. In between, the state does not fit the offsets, so no worker may run.
"""

from collections.abc import Iterable
from typing import Final

from raftlog.errors import StateMismatch
from raftlog.net.rpc_groups import GroupOffset
from raftlog.util.commands import shell_command

_PREFIX: Final = "raftlog: rewinding to "


def rewind_marker(destination: str) -> str:
    """Return the metadata for the offsets of a rewind to ``destination``, which is the value of ``--to``."""
    return _PREFIX + destination


def unfinished_rewind(offsets: Iterable[GroupOffset]) -> str | None:
    """Return the destination of the unfinished rewind that has committed these offsets, or None."""
    markers = (offset.metadata for offset in offsets if offset.metadata.startswith(_PREFIX))
    return next((marker.removeprefix(_PREFIX) for marker in markers), None)


def check_rewind_finished(offsets: Iterable[GroupOffset], pipeline: str, cluster_name: str) -> None:
    """Raise StateMismatch if an unfinished rewind has committed these offsets."""
    destination = unfinished_rewind(offsets)
    if destination is None:
        return

    rewind = shell_command("raftlog groups rewind", pipeline, to=destination, cluster=cluster_name)
    raise StateMismatch(
        f"the rewind of group {pipeline!r} is unfinished, so its state may not fit its offsets",
        hint=f"if that command is no longer running, finish it with {rewind}",
    )
