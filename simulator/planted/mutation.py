"""The description of a planted bug."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Mutation:
    """One planted bug: in ``module``, ``old`` is replaced by ``new``.

    A rare bug names the ``faults`` that reveal it: it then runs on three brokers with these faults only.
    ``profile`` overrides further fields of the run's profile.

    If several safeguards each prevent the bug, ``also`` has a further (module, old, new) for each of them.
    """

    name: str
    module: str
    old: str
    new: str
    faults: tuple[str, ...] = ()
    profile: Mapping[str, Any] = field(default_factory=dict)
    also: tuple[tuple[str, str, str], ...] = ()

    @property
    def changes(self) -> list[Mutation]:
        """One Mutation for each module that this bug changes."""
        return [self, *(Mutation(self.name, *each) for each in self.also)]
