"""Keeps the results of the release check in one committed file, so that another clone can continue the check.

The file holds only the current release. ``docs/reference/tested.md`` shows a summary of it.
"""

from __future__ import annotations

import fcntl
import json
import re
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tools.all_tests.results import FOLDER, RELEASE_RECORD, Piece, Result

TESTED_PAGE: Final = Path("docs/reference/tested.md")
_SUMMARY: Final = re.compile(r"(?<=<!-- release-check -->\n).*?(?=<!-- /release-check -->)", re.DOTALL)
_SUBJECTS: Final = {
    "static": "Static checks",
    "unit": "Tests without Ray",
    "ray": "Tests on Ray, with the upgrade from the previous release",
    "earlier": "The previous release's tests of the public API",
    "platform": "Ray's autoscalers",
    "kubernetes": "Kubernetes",
    "machines": "`ray up` on machines",
    "lowest": "The lowest versions of the dependencies",
    "kafka-apps": "Kafka applications",
    "programs": "Generated client programs",
    "schemas": "Generated schemas",
    "new-seeds": "New seeds of the simulator",
    "planted": "Planted bugs",
    "year": "Simulated years",
    "short-fuzz": "Fuzzing",
    "world": "All features and faults at once",
    "soak": "A long run on Ray",
}
"""What the pieces test, by the beginning of their names."""


class ReleaseRecord:
    """The results of one version's release check. It implements ``results.Results``."""

    def __init__(self, root: Path, version: str) -> None:
        self._root = root
        self._version = version

    def plan(self, pieces: Sequence[Piece]) -> None:
        """Record which pieces the check has, and forget the results of all others."""
        with self._changing() as stored:
            results = {piece.name: stored.get(piece.name) for piece in pieces}
            stored.clear()
            stored.update(results)

    def read(self, piece: Piece) -> Result | None:
        """Return the last result of a piece, or None if it has never ended with its present command."""
        stored = self._load().get(piece.name)
        if stored is None or stored["command"] != shlex.join(piece.command):
            return None
        return Result(**stored)

    def write(self, piece: Piece, result: Result) -> None:
        """Replace the result of a piece."""
        with self._changing() as stored:
            stored[piece.name] = result._replace(seconds=round(result.seconds))._asdict()

    def summary(self) -> str:
        """Return a Markdown table of what has run on this version."""
        by_subject: dict[str, list[dict[str, Any] | None]] = defaultdict(list)
        for name, result in self._load().items():
            subject = next((text for start, text in _SUBJECTS.items() if name.startswith(start)), name)
            by_subject[subject].append(result)

        lines = [f"| on {self._version} | pieces passed | failed | not run |", "| --- " * 4 + "|"]
        for subject, results in by_subject.items():
            ended = [result for result in results if result is not None]
            passed = sum(result["has_passed"] for result in ended)
            lines.append(f"| {subject} | {passed} | {len(ended) - passed} | {len(results) - len(ended)} |")
        return "\n".join(lines) + "\n"

    def update_page(self) -> None:
        """Write the summary into the manual."""
        page = self._root / TESTED_PAGE
        page.write_text(_SUMMARY.sub(lambda _: self.summary(), page.read_text()))

    def _load(self) -> dict[str, Any]:
        path = self._root / RELEASE_RECORD
        record = json.loads(path.read_text()) if path.exists() else {}
        pieces: dict[str, Any] = record["pieces"] if record.get("version") == self._version else {}
        return pieces

    @contextmanager
    def _changing(self) -> Iterator[dict[str, Any]]:
        """Yield the results, and store them afterwards. Two commands may run pieces at the same time."""
        folder = self._root / FOLDER
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "release.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            pieces = self._load()
            yield pieces

            # With one line for each piece, git can merge the results of two clones.
            rows = ",\n".join(f"  {json.dumps(name)}: {json.dumps(row)}" for name, row in pieces.items())
            draft = folder / "release.draft"
            draft.write_text(f'{{"version": {json.dumps(self._version)}, "pieces": {{\n{rows}\n}}}}\n')
            (self._root / RELEASE_RECORD).parent.mkdir(parents=True, exist_ok=True)
            draft.replace(self._root / RELEASE_RECORD)
