"""Reports the result of a world."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.published.checker import SHOWN, Findings

FROM_ARCHIVE: Final = " (from the archive)"
"""Behind the names of what was found after the last loss of all disks."""


@dataclass(frozen=True)
class Outcome:
    """What became of a world.

    Args:
        found: what histories show, by topic.
        broken: promises that no history shows.
        done: how often each change and fault came, the one with which the world ended included.
    """

    found: Mapping[str, Findings]
    broken: Sequence[str]
    done: Mapping[str, int]

    @property
    def wrong(self) -> list[str]:
        """What is wrong, a line each; of one topic only the first ones."""
        examples = [f"{name}: {one}" for name, each in self.found.items() for one in each.examples[:SHOWN]]
        return [*examples, *self.broken]


def write(outcome: Outcome, folder: Path) -> int:
    """Print what was seen, and what is wrong. The folder gets it as ``result.json``.

    Returns:
        1 if anything is wrong.
    """
    print()
    for name, each in sorted(outcome.found.items()):
        facts = f"{each.acknowledged:,} records"
        if each.transactions:
            facts += f", {each.transactions:,} transactions"
        anomalies = "; ".join(f"{count} {what}" for what, count in each.anomalies.items())
        print(f"{name:40} {facts:35} {anomalies}".rstrip())
    print("\n" + ", ".join(f"{count} x {what or 'faults alone'}" for what, count in outcome.done.items()))
    print("\nWRONG:\n  " + "\n  ".join(outcome.wrong) if outcome.wrong else "\nnothing wrong", flush=True)
    (folder / "result.json").write_text(json.dumps(outcome, default=vars, indent=2))
    return 1 if outcome.wrong else 0
