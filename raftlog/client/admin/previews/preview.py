"""The preview of a change, and the check that it still holds when the user confirms it.

A preview resolves the user's request to fixed offsets and ids, and its ``apply`` changes exactly those. The
user may take minutes to confirm. The caller therefore previews the same request again, and applies the
*first* preview only if the second has the same basis. Records that have arrived meanwhile are not part of
any basis, so they neither prevent the change nor are affected by it.
"""

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftlog.errors import ConfigError

type Basis = Mapping[str, object]
"""The facts on which a preview depends. Each key completes the sentence "… has changed"."""


class Tolerant(NamedTuple):
    """A fact of a basis that may change in some ways without making the preview wrong."""

    value: Any
    accepts: Callable[[Any], bool]
    """Returns whether the preview still holds, given the fact's later value."""


@dataclass(frozen=True, kw_only=True)
class Preview[T]:
    """What a change will do, together with the function that does it."""

    basis: Basis
    apply: Callable[[bool], Coroutine[Any, Any, T]]
    """Makes the change. If its argument is True, it raises NoRestorePoint rather than destroy something
    without a restore point.
    """
    says: str = ""
    """Sentences that describe the effect."""
    warnings: Sequence[str] = ()
    """Consequences that the user may not expect."""
    obstacle: str = ""
    """What has to happen before the change can succeed, or empty if nothing has to."""


def check_unchanged(previewed: Basis, current: Basis) -> None:
    """Raise ConfigError unless a preview with the basis ``previewed`` still holds."""
    for name in {**previewed, **current}:
        before = previewed.get(name)
        now = current.get(name)
        if isinstance(before, Tolerant) and isinstance(now, Tolerant):
            holds = before.accepts(now.value)
        else:
            holds = before == now
        if not holds:
            raise ConfigError(f"nothing was done, because {name} has changed since it was shown")


def topic_identity(name: str, topic_id: bytes) -> dict[str, object]:
    """Return the basis that tells a topic from a later one of the same name."""
    return {f"the identity of topic {name!r}": topic_id}


def format_count(number: int, what: str) -> str:
    """Format a count with its noun, such as "1 record" or "2,000 records"."""
    return f"{number:,} {what}{'' if number == 1 else 's'}"
