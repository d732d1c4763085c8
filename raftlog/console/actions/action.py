"""What all actions have in common."""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from raftlog.console.site import Site


class Plan(msgspec.Struct, frozen=True):
    """What an action would do."""

    command: str
    """Does the same in a shell."""
    says: str = ""
    """The same in a sentence. It may count what changes all the time."""
    warnings: list[str] = []
    """What the user may not expect."""
    destroys: bool = False
    """Whether something is gone afterwards."""
    asks: str = ""
    """A name that the user has to type first, because much is gone afterwards."""
    subject: str = ""
    """Tells what it concerns from a later thing of the same name."""

    @property
    def seal(self) -> str:
        """Differs if the user would agree to something else."""
        agreed = self.command, self.warnings, self.destroys, self.asks, self.subject
        return hashlib.sha256(msgspec.json.encode(agreed)).hexdigest()


class Action(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Something that a user wants. Numbers are texts, as they were typed."""

    async def plan(self, site: Site) -> Plan:
        """Say what :meth:`run` would do, and change nothing.

        Raises:
            RaftlogError: it cannot be done like this.
        """
        raise TypeError(f"{type(self).__name__} has no plan")

    async def run(self, site: Site) -> str:
        """Do it, and say in a sentence what was done.

        Raises:
            RaftlogError: it was refused, or the brokers did not answer.
        """
        raise TypeError(f"{type(self).__name__} cannot be run")


def counted(number: int, what: str) -> str:
    """Write "1 record" or "2,000 records"."""
    return f"{number:,} {what}{'' if number == 1 else 's'}"
