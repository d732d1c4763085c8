"""Compares the results of the year's clients with those that their input must produce."""

from collections.abc import Callable, Collection, Hashable, Iterator
from typing import Final, NamedTuple, Protocol

from raftlog.config import Semantics
from simulator.checks.observed_state import Violation

_SHOWN: Final = 3


class Circumstances(Protocol):
    """What :class:`Results` needs to know about the run."""

    @property
    def now_ms(self) -> int:
        """The time of day."""

    @property
    def is_disturbed(self) -> bool:
        """Whether the current visit has an incident."""

    @property
    def away(self) -> Collection[str]:
        """The names of the programs that are stopped or suspended."""


class _Expected(NamedTuple):
    due_ms: int
    is_optional: bool
    needs_watermark: bool


class Results:
    """The results that one client, or one pipeline, must produce. Each result is a unique value.

    Weaker semantics excuse a repeated or a lost result only during an incident. A client that was merely idle
    has no reason for either.

    Args:
        name: names the results in reports.
        site: the run.
        needs: the programs that produce the results. Nothing is due while one of them is away.
        semantics: what these programs guarantee.
        fail: records a violation. :meth:`arrive` cannot raise it, because the code under test calls it.
    """

    def __init__(
        self,
        name: str,
        site: Circumstances,
        needs: Collection[str],
        semantics: Semantics,
        fail: Callable[[Violation], None],
    ) -> None:
        self.name = name
        self._site = site
        self._needs = needs
        self._semantics = semantics
        self._fail = fail
        self._expected: dict[Hashable, _Expected] = {}
        self._arrived: set[Hashable] = set()

    def __len__(self) -> int:
        """Return how many results have arrived."""
        return len(self._arrived)

    def __contains__(self, result: Hashable) -> bool:
        return result in self._arrived

    def expect(self, result: Hashable, due_ms: int = 0, *, needs_watermark: bool = False) -> None:
        """Require a result.

        Args:
            due_ms: the result must not arrive before this time, and must arrive in the first visit after it.
            needs_watermark: whether the result waits for the watermark of an idle partition. That watermark
                stands still while its processor is down, so the result may come a visit after an incident.
        """
        assert result not in self._expected, result
        assert result not in self._arrived, result
        is_optional = self._semantics == "at-most-once" and self._site.is_disturbed
        self._expected[result] = _Expected(due_ms, is_optional, needs_watermark)

    def arrive(self, result: Hashable) -> None:
        """Check a result that a client has produced."""
        if result in self._arrived:
            if self._semantics != "at-least-once" or not self._site.is_disturbed:
                self._fail(Violation(f"repeated result: {self.name} produced {result!r} again"))
        elif (expected := self._expected.pop(result, None)) is None:
            self._fail(
                Violation(
                    f"wrong result: {self.name} produced {result!r}, but the next results should be "
                    f"{list(self._expected)[:_SHOWN]}"
                )
            )
        elif (early_ms := expected.due_ms - self._site.now_ms) > 0:
            self._fail(Violation(f"early result: {self.name} produced {result!r} {early_ms} ms too early"))
        self._arrived.add(result)

    def missing(self, *, is_final: bool = False) -> Iterator[str]:
        """Yield a description of the results that are due and have not arrived, if there are any.

        Args:
            is_final: whether the year has ended, so that all results are due.
        """
        if any(name in self._site.away for name in self._needs):
            return
        now_ms = self._site.now_ms
        due = [
            result
            for result, each in self._expected.items()
            if not each.is_optional
            and (is_final or each.due_ms <= now_ms)
            and not (each.needs_watermark and self._site.is_disturbed)
        ]
        if due:
            yield f"{self.name} lacks {len(due)} results, such as {due[:_SHOWN]}"
