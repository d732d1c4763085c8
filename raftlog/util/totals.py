"""A sum that does not count its unknown terms as zero."""

from collections.abc import Callable, Iterable
from typing import NamedTuple


class Total(NamedTuple):
    """A sum of which some terms may be unknown. The console's pages receive it as a pair."""

    known: int
    """The sum of the known terms."""
    is_complete: bool

    @classmethod
    def of(cls, terms: Iterable[int | None]) -> Total:
        """Add up terms, of which those that are None are unknown."""
        terms = list(terms)
        return cls(sum(filter(None, terms)), None not in terms)

    @property
    def exact(self) -> int | None:
        """The sum, or None if any term is unknown."""
        return self.known if self.is_complete else None

    def format(self, format_number: Callable[[int], str] = str) -> str:
        """Return a word such as "300", "200+?" if the sum is at least 200, or "?" if nothing is known."""
        if self.is_complete:
            return format_number(self.known)
        return f"{format_number(self.known)}+?" if self.known else "?"
