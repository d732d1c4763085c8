"""Notifies the actor transport of the program's calls, for which alone it may attach this process to Ray."""

from collections.abc import Callable
from typing import Final

listeners: Final[list[Callable[[], None]]] = []
"""The list is empty unless the process has used the actor transport, so other programs pay almost nothing."""


def note_call() -> None:
    """Report that the program is calling raftlog. Thread-safe."""
    for listener in listeners:
        listener()
