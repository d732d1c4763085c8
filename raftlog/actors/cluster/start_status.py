"""What the metadata actor tells a client about a start that has failed or is still in progress."""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING, NamedTuple

from raftlog.errors import RaftlogError

if TYPE_CHECKING:
    from raftlog.actors.cluster_spec import ClusterSpec


class FailedAttempt(enum.Enum):
    """The kind of start attempt that has failed, which decides what a client does with the actor."""

    REQUESTED = enum.auto()
    """The actor's first attempt, which a user has just requested. The client kills the actor."""
    RETRY = enum.auto()
    """A retry after the requested attempt failed. No cluster ever ran, so the actor is safe to replace."""
    AFTER_RESTART = enum.auto()
    """An attempt after Ray restarted the actor. The actor may be waiting for the nodes with the data."""
    AUTOMATIC = enum.auto()
    """An attempt of an automatic start. The actor may be waiting for the nodes with the data."""

    @property
    def waits_for_nodes(self) -> bool:
        """Whether the actor's cluster may have data on nodes that have not come back yet."""
        return self in (FailedAttempt.AFTER_RESTART, FailedAttempt.AUTOMATIC)

    def attach_to(self, error: RaftlogError) -> RaftlogError:
        """Record this kind in the error that ``bootstrap`` raises, and return the error."""
        error.details["attempt"] = self.name
        return error

    @classmethod
    def of(cls, error: RaftlogError) -> FailedAttempt:
        """Return the kind that is recorded in an error, or REQUESTED if none is."""
        return cls[error.details.get("attempt", cls.REQUESTED.name)]


class StartStatus(NamedTuple):
    """The response of the actor's ``status`` method.

    Attributes:
        spec: The arguments with which the actor runs its cluster.
        waits_for: What the start is currently waiting for, other than Ray, or empty if it is not waiting.
        is_watching_archive: Whether the start is checking that the archive is no longer in use.
    """

    spec: ClusterSpec
    waits_for: str = ""
    is_watching_archive: bool = False
