"""The result of a case, as text and as a table row."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from tests.published.case import Case
from tests.published.checker import DOUBLED, LOST


@dataclass
class Result:
    """The result of one run of a case."""

    case: Case
    seed: int
    folder: Path
    findings: dict[str, Any] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    """Further facts about the run, for the table in README.md."""
    trouble: str = "the run ended without a result"
    restarts: int = 0
    minutes: float = 0.0

    @property
    def verdict(self) -> str:
        if self.trouble:
            return "no result"
        return "BROKEN" if self.failures or self.findings["anomalies"] else "kept"

    @property
    def reasons(self) -> list[str]:
        last = self.trouble.strip().splitlines()[-1:]
        return [*last, *self.failures, *self.findings.get("examples", [])]

    def row(self) -> list[str]:
        """Return the cells of this run's row in the printed summary."""
        found = self.findings or {"acknowledged": 0, "transactions": 0, "gap_s": 0, "anomalies": {}}
        anomalies = dict(found["anomalies"])
        return [
            self.case.name,
            str(self.seed),
            f"{found['acknowledged']:,}",
            f"{found['transactions']:,}",
            str(anomalies.pop(LOST, 0)),
            str(anomalies.pop(DOUBLED, 0)),
            ", ".join(f"{count} {name}" for name, count in anomalies.items()) or "0",
            f"{found['gap_s']:.1f}",
            f"{self.minutes:.1f}",
            self.verdict,
        ]


HEADINGS: Final = [
    *("case", "seed", "acknowledged", "transactions", "lost", "doubled", "other anomalies", "gap, s"),
    *("minutes", "outcome"),
]


def table(rows: Iterable[Sequence[str]]) -> str:
    rows = list(rows)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows)


def outcome(results: Sequence[Result]) -> str:
    """Summarise all runs of a case for the table in README.md."""
    found = [result.findings for result in results]
    records, transactions = (sum(each[kind] for each in found) for kind in ("acknowledged", "transactions"))
    pause = max(each["gap_s"] for each in found)
    anomalies: Counter[str] = Counter()
    for each in found:
        anomalies.update(each["anomalies"])
    facts = [
        *([f"{records:,} records"] if records else []),
        *([f"{transactions:,} transactions"] if transactions else []),
        *([f"pauses up to {pause:.0f} s"] if pause >= 1 else []),
        *(remark for result in results for remark in result.remarks),
        *([f"{len(results)} runs"] if len(results) > 1 else []),
    ]
    wrong = [f"{count} {name}" for name, count in anomalies.items()]
    wrong += dict.fromkeys(failure for result in results for failure in result.failures)
    judged = f"**{'; '.join(wrong)}**" if wrong else "nothing wrong"
    return f"{judged}: {', '.join(facts)}" if facts else judged
