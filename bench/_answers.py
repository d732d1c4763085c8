"""Computes the correct results of the jobs in ``_jobs.py`` with plain loops, and checks a job's outputs."""

import json
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

from _clicks import WINDOW_MS
from _inputs import Row

import raftlog

USERS_ERROR_MAX: Final = 0.03
"""The relative error that is allowed in the field "users", which ``approx_distinct`` computes."""


class Answer(NamedTuple):
    """The value of one result, and the watermark at which the result must have been written."""

    value: Any
    due_ms: int


Answers = dict[tuple[bytes, int | None], Answer]
"""Maps a key and the start of a window to its result. The results of joins have None as their start."""
Summary = Callable[[Sequence[Row]], Any]


def totals(rows: Sequence[Row]) -> dict[str, int]:
    """Return the README's aggregates."""
    return {"clicks": len(rows), "users": len({row.user for row in rows})}


def sum_of_users(rows: Sequence[Row]) -> int:
    """Return the sum of the field "user"."""
    return sum(row.user or 0 for row in rows)


def sales(rows: Sequence[Row]) -> dict[str, float]:
    """Return the sum and the maximum of the amounts, and the exact number of users."""
    amounts = [row.amount for row in rows]
    return {"revenue": sum(amounts), "largest": max(amounts), "buyers": len({row.user for row in rows})}


def fixed_windows(summary: Summary, size_ms: int, rows: Sequence[Row]) -> Answers:
    """Return the results of windows that begin every minute, and end within a minute of the last record."""
    members = defaultdict(list)
    last_end = rows[-1].timestamp_ms + WINDOW_MS
    for row in rows:
        if row.user is not None:
            first_end = (row.timestamp_ms // WINDOW_MS + 1) * WINDOW_MS
            for end in range(first_end, min(first_end + size_ms, last_end + 1), WINDOW_MS):
                members[row.page, end].append(row)
    return {(page, end - size_ms): Answer(summary(some), end) for (page, end), some in members.items()}


def sessions(summary: Summary, gap_ms: int, rows: Sequence[Row]) -> Answers:
    """Return the results of session windows, for records in the order of their times."""
    by_page: defaultdict[bytes, list[list[Row]]] = defaultdict(list)
    for row in rows:
        found = by_page[row.page]
        if not found or row.timestamp_ms - found[-1][-1].timestamp_ms > gap_ms:
            found.append([])
        found[-1].append(row)
    return {
        (page, some[0].timestamp_ms): Answer(summary(some), some[-1].timestamp_ms + gap_ms + 1)
        for page, found in by_page.items()
        for some in found
    }


def pairs(combine: Callable[[Any, Any], Any], rows: Sequence[Row]) -> Answers:
    """Return the results of a join in which each left record follows its only partner."""
    answers: Answers = {}
    for right, left in zip(rows[::2], rows[1::2], strict=False):
        if (value := combine(left, right)) is not None:
            answers[left.key, None] = Answer(value, left.timestamp_ms + 1)
    return answers


def due(answers: Answers, rows: Iterable[Row], lateness_ms: int) -> set[tuple[bytes, int | None]]:
    """Return the results that are due at the lowest watermark of all partitions."""
    newest_ms = {(row.topic, row.partition): row.timestamp_ms for row in rows if row.user is not None}
    watermark = min(newest_ms.values()) - lateness_ms
    return {name for name, answer in answers.items() if answer.due_ms <= watermark}


def check(outputs: Iterable[raftlog.Record], answers: Answers, required: set[Any], *, is_join: bool) -> None:
    """Raise ValueError if a final result is wrong or repeated, or if a required one is missing."""
    seen = set()
    for output in outputs:
        if is_join:
            name, value = (output.key, None), output.value
        else:
            result = json.loads(output.value)
            if not result.get("final", True):
                continue
            name, value = (output.key, result["start"]), result["value"]

        if name in seen or name not in answers:
            raise ValueError(f"the result {name} is repeated, or has no records")
        if not _matches(value, answers[name].value):
            raise ValueError(f"expected {answers[name].value!r} in the result {name}, got {value!r}")
        seen.add(name)
    if missing := required - seen:
        raise ValueError(f"{len(missing):,} of {len(required):,} results are missing, such as {min(missing)}")


def _matches(value: Any, expected: Any) -> bool:
    if isinstance(value, bytes) and isinstance(expected, dict):
        value = json.loads(value)
    if isinstance(expected, dict) and "users" in expected:
        is_close = abs(value["users"] - expected["users"]) <= 1 + USERS_ERROR_MAX * expected["users"]
        return is_close and value["clicks"] == expected["clicks"]
    return bool(value == expected)
