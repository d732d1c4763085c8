"""Reports the result of a run of ``python -m tests.world``."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.published.checker import SHOWN, Findings

FROM_ARCHIVE: Final = " (from the archive)"
"""Appended to a finding's name if it was found after the final restore from the archive."""


@dataclass(frozen=True)
class Outcome:
    """The result of a world.

    Args:
        found: The findings from the histories, by topic.
        broken: The violated guarantees that histories do not show.
        done: How often each change and fault occurred, including the one during which the world ended.
    """

    found: Mapping[str, Findings]
    broken: Sequence[str]
    done: Mapping[str, int]

    @property
    def wrong(self) -> list[str]:
        """One line for each problem, limited to the first few anomalies of each topic."""
        examples = [f"{name}: {one}" for name, each in self.found.items() for one in each.examples[:SHOWN]]
        return [*examples, *self.broken]


def write(outcome: Outcome, folder: Path) -> int:
    """Print the outcome, and write it to ``result.json`` in the folder.

    Returns:
        The exit code, which is 1 if anything is wrong and 0 otherwise.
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
