"""Converts errors to the form in which they cross a connection or a pipe, and back."""

from typing import Any

from raftlog.errors import RaftlogError


def to_wire(error: RaftlogError) -> tuple[str, str, dict[str, Any]]:
    """Return (class name, message, details) for an error response."""
    return type(error).__name__, error.message, error.details


def from_wire(name: str, message: str, details: dict[str, Any]) -> RaftlogError:
    """Rebuild an error from the output of :func:`to_wire`. A class that this release does not know becomes a
    plain RaftlogError.
    """
    cls = _all_subclasses().get(name)
    if cls is None:
        return RaftlogError(f"{name}: {message}", **details)
    return cls(message, **details)


def _all_subclasses() -> dict[str, type[RaftlogError]]:
    by_name: dict[str, type[RaftlogError]] = {}
    stack: list[type[RaftlogError]] = [RaftlogError]
    while stack:
        cls = stack.pop()
        by_name[cls.__name__] = cls
        stack.extend(cls.__subclasses__())
    return by_name
