"""Reads Jepsen's verdict on a history, and decides whether it is conclusive."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

RECORDS_MIN: Final = 50
"""The minimum number of acknowledged records in each half of a run. Without it, a cluster that accepts
nothing would pass.
"""
PLANTED: Final = frozenset(
    {"lost-write", "G1a", "duplicate", "inconsistent-offsets", "int-nonmonotonic-poll", "G1c"}
)
"""Jepsen's names for the anomalies that ``judge/planted.clj`` inserts into copies of the history."""


class Verdict(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The verdict that ``judge/run.clj`` writes.

    Args:
        valid: "true", "false", or "unknown" if the checker itself failed.
        ok, failed, unknown: The number of sends, polls and transactions with each outcome.
        records: The records acknowledged in the first and in the second half of the writing phase.
        anomalies: The count of each anomaly.
        allowed: The count of each anomaly that Jepsen also expects from Kafka.
        found: The planted anomalies that the checker detected.
    """

    valid: str
    ok: int
    failed: int
    unknown: int
    records: tuple[int, int]
    anomalies: dict[str, int]
    allowed: dict[str, int]
    found: frozenset[str]

    @property
    def wrong(self) -> list[str]:
        """One line for each reason why the run has not passed."""
        lines = []
        if self.valid != "true" or self.anomalies:
            lines.append(f"Jepsen does not call the history valid: {_counted(self.anomalies) or self.valid}")
        if min(self.records) < RECORDS_MIN:
            first, second = self.records
            lines.append(
                f"too little succeeded: {first} and {second} records in the halves of the run, "
                f"and each needs {RECORDS_MIN}"
            )
        if not lines and (missed := PLANTED - self.found):
            lines.append(f"the checker does not find what was planted: {', '.join(sorted(missed))}")
        return lines


def read(text: str) -> Verdict:
    return msgspec.json.decode(text, type=Verdict)


@dataclass(frozen=True)
class Outcome:
    """The result of a run.

    Args:
        verdict: Jepsen's verdict. If it is None, ``broken`` says why.
        done: How often each fault occurred.
        broken: The problems that the history does not show.
    """

    verdict: Verdict | None
    done: Mapping[str, int]
    broken: Sequence[str]

    @property
    def wrong(self) -> list[str]:
        lines = [*self.broken, *(["there is no verdict"] if self.verdict is None else self.verdict.wrong)]
        return lines or ([] if any(self.done.values()) else ["no fault came"])


def write(outcome: Outcome) -> int:
    """Print the outcome, and return the exit code: 1 if anything is wrong, and otherwise 0."""
    print(f"\nfaults: {_counted(outcome.done) or 'none'}")
    if (verdict := outcome.verdict) is not None:
        print(f"operations: {verdict.ok:,} succeeded, {verdict.failed:,} failed, {verdict.unknown:,} unknown")
        print(f"records: {sum(verdict.records):,} acknowledged")
        print(f"seen, and allowed: {_counted(verdict.allowed) or 'nothing'}")
        print(f"planted, and found: {', '.join(sorted(verdict.found)) or 'nothing'}")
    print("\nWRONG:\n  " + "\n  ".join(outcome.wrong) if outcome.wrong else "\nvalid", flush=True)
    return 1 if outcome.wrong else 0


def _counted(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count:,} x {what or 'faults alone'}" for what, count in sorted(counts.items()))
