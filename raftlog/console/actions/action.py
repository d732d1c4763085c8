"""The base class of console actions, and the plan that previews an action."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from raftlog.console.site import Site


class Plan(msgspec.Struct, frozen=True):
    """A preview of what an action would do, which the user sees before confirming it."""

    command: str
    """The shell command that has the same effect as the action."""
    says: str = ""
    """The sentence that tells the user what the action will do. It may include counts that keep changing,
    because it is left out of ``seal``, the hash that detects a changed plan.
    """
    warnings: list[str] = []
    """Consequences of the action that the user may not expect."""
    destroys: bool = False
    """Whether the action deletes something."""
    asks: str = ""
    """The name that the user must type to confirm a very destructive action, or empty if none is needed."""
    subject: str = ""
    """Identifies the object that the action changes. If that object is replaced by another of the same name
    after the preview, this value differs and the action is rejected.
    """

    @property
    def seal(self) -> str:
        """A hash of the parts of the plan that the user agrees to. The action is rejected if the hash
        changes.
        """
        agreed = self.command, self.warnings, self.destroys, self.asks, self.subject
        return hashlib.sha256(msgspec.json.encode(agreed)).hexdigest()


class Action(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to the cluster that the user requests. Numbers are kept as the strings that the user typed."""

    async def plan(self, site: Site) -> Plan:
        """Describe what :meth:`run` would do, without changing anything.

        Raises:
            RaftlogError: The action is invalid, or is not possible in the cluster's current state.
        """
        raise TypeError(f"{type(self).__name__} does not implement plan()")

    async def run(self, site: Site) -> str:
        """Perform the action, and return a sentence that tells the user what was done.

        Raises:
            RaftlogError: The brokers rejected the action or did not respond.
        """
        raise TypeError(f"{type(self).__name__} does not implement run()")


def format_count(number: int, what: str) -> str:
    """Format a count with its noun, such as "1 record" or "2,000 records"."""
    return f"{number:,} {what}{'' if number == 1 else 's'}"
