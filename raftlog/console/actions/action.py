"""The base class of console actions, and the plan that previews and performs an action."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

import msgspec

if TYPE_CHECKING:
    from raftlog.client.admin.previews.preview import Basis, Preview
    from raftlog.console.site import Site


class Confirmation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the user adds to a plan when confirming it."""

    password: str = ""
    """A user's new password, which is never part of a plan."""
    without_point: bool = False
    """Whether the user has agreed to continue although no restore point can be taken."""

    def __repr__(self) -> str:
        return f"Confirmation(without_point={self.without_point}, …)"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """A preview of what an action will do, together with the function that does it."""

    basis: Basis
    """The facts on which the plan depends. It is not applied if one of them, ``warnings``, ``destroys`` or
    ``asks`` has changed.
    """
    apply: Callable[[Confirmation], Awaitable[str]]
    """Makes the change with the offsets and ids that were shown, and returns a sentence for the user."""
    command: str
    """The shell command that has the same effect."""
    says: str = ""
    """The sentences that tell the user what the action will do."""
    rows: Sequence[dict[str, Any]] = ()
    """Further details, which the action's dialog shows as a table."""
    warnings: Sequence[str] = ()
    """Consequences of the action that the user may not expect."""
    obstacle: str = ""
    """What has to happen before the plan can be confirmed, or empty if nothing has to."""
    destroys: bool = False
    """Whether the action deletes or skips something."""
    asks: str = ""
    """The name that the user must type to confirm a very destructive action, or empty if none is needed."""
    takes_point: bool = False
    """Whether the action first waits for a restore point, if the cluster has an archive."""

    @classmethod
    def of[T](cls, preview: Preview[T], command: str, done: Callable[[T], str], **more: Any) -> Self:
        """Build a plan from a preview that the command line shows too. ``done`` describes the result."""

        async def apply(confirmation: Confirmation) -> str:
            return done(await preview.apply(not confirmation.without_point))

        shown: dict[str, Any] = {"says": preview.says, "warnings": preview.warnings} | more
        return cls(basis=preview.basis, apply=apply, command=command, obstacle=preview.obstacle, **shown)

    def shown(self) -> dict[str, Any]:
        """Return the fields that the browser needs."""
        return {name: value for name, value in vars(self).items() if name not in ("basis", "apply")}


class Action(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the cluster that the user requests. Numbers are kept as the strings that the user typed."""

    async def plan(self, site: Site) -> Plan:
        """Return the plan of this action, without changing anything.

        Raises:
            RaftlogError: The action is invalid, or is not possible in the cluster's current state.
        """
        raise TypeError(f"{type(self).__name__} does not implement plan()")
