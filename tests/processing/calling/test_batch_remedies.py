"""Follows each remedy of the table in docs/process/basics.md, and checks that its limit is still there."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pytest
from pydantic import BaseModel

from raftlog.errors import InvalidRecord
from tests.processing.calling.column_kit import ColumnWorld

pytestmark = [pytest.mark.filterwarnings("ignore:::ray"), pytest.mark.slow]

PAGE = Path(__file__).parents[3] / "docs/process/basics.md"


class Titled(BaseModel):
    text: str
    title: str | None = None


class Chat(BaseModel):
    messages: list[dict]


class Document(BaseModel):
    meta: dict


@dataclass
class Limit:
    values: list[dict]
    expected: Callable[[dict], dict | None]
    """Returns the right result for a record's value, or None if it should have none."""
    function: Callable
    settings: dict = field(default_factory=dict)
    remedy_function: Callable | None = None
    remedy_settings: dict = field(default_factory=dict)


def chats(period: int) -> list[dict]:
    parts = [{"type": "text", "text": "hi"}]
    return [
        {"messages": [{"role": "user", "content": "hi" if at % period else parts}]} for at in range(1, 31)
    ]


def sort_by_length(batch):
    order = np.argsort([len(text) for text in batch["text"]])
    kept = {name: batch[name][order] for name in ("_partition", "_offset")}
    return kept | {"answer": [text.upper() for text in batch["text"][order]]}


def split_into_words(batch):
    words = [text.split() for text in batch["text"]]
    counts = list(map(len, words))
    kept = {name: np.repeat(batch[name], counts) for name in ("_partition", "_offset")}
    return kept | {"word": [word for some in words for word in some]}


def without_place(function):
    return lambda batch: {name: column for name, column in function(batch).items() if name[0] != "_"}


def redact_in_place(rows):
    for meta in rows["meta"]:
        meta["email"] = "***"
    return rows


LIMITS = {
    "sort": Limit(
        [{"text": "x" * (6 - at)} for at in range(6)],
        lambda value: {"answer": value["text"].upper()},
        without_place(sort_by_length),
        remedy_function=sort_by_length,
    ),
    "chunker": Limit(
        [{"text": text} for text in ("a1 a2", "", "c1")],
        lambda value: {"word": value["text"].split()[-1]} if value["text"] else None,  # a key's last row
        without_place(split_into_words),
        remedy_function=split_into_words,
    ),
    "edit in place": Limit(
        [{"meta": {"email": f"u{at}@example.org"}} for at in range(6)],
        lambda value: {"meta": {"email": "***"}},
        redact_in_place,
        {"batch_format": "pandas"},
        remedy_function=lambda rows: rows.assign(meta=[meta | {"email": "***"} for meta in rows["meta"]]),
    ),
    "always null": Limit(
        [{"text": "abc", "title": None}] * 6,
        lambda value: {"t": "abc"},
        lambda batch: {"t": [f"{a or ''}{b}" for a, b in zip(batch["title"], batch["text"], strict=True)]},
        remedy_settings={"schema": Titled},
    ),
    "rare type": Limit(
        chats(period=15),
        lambda value: {"n": 1},
        lambda batch: {"n": [len(messages) for messages in batch["messages"]]},
        {"dead_letter_on": InvalidRecord},
        remedy_settings={"schema": Chat},
    ),
    "rare type in an unread field": Limit(
        [{"text": "abc", "user": "u" if at == 9 else at} for at in range(20)],
        lambda value: {"n": 3},
        lambda batch: {"n": [len(text) for text in batch["text"]]},
        {"dead_letter_on": InvalidRecord},
        remedy_settings={"schema": Titled},
    ),
    "different keys": Limit(
        [{"meta": {"page": at} if at % 2 else {"lang": "en"}} for at in range(6)],
        lambda value: {"m": value["meta"] | {"ok": 1}},
        lambda batch: {"m": [meta | {"ok": 1} for meta in batch["meta"]]},
        {},
        lambda batch: {"m": [json.loads(meta) | {"ok": 1} for meta in batch["meta"]]},
        {"schema": Document},
    ),
    "renamed dict": Limit(
        [{"meta": {"page": at}} for at in range(6)],
        lambda value: {"m": value["meta"]},
        lambda batch: {"m": batch["meta"]},
        {"schema": Document},
        remedy_function=lambda batch: {"m": [json.loads(meta) for meta in batch["meta"]]},
    ),
}


def run(limit: Limit, function: Callable, settings: dict) -> dict[int, dict]:
    with ColumnWorld() as world:
        world.send(limit.values)
        world.call(function, **({"schema": "json", "batch_size": 64} | settings))
        return world.results()


@pytest.mark.parametrize("name", LIMITS)
def test_the_remedy_gives_the_right_results(name):
    limit = LIMITS[name]
    expected = {at: row for at, value in enumerate(limit.values) if (row := limit.expected(value))}

    without_remedy = run(limit, limit.function, limit.settings)
    with_remedy = run(limit, limit.remedy_function or limit.function, limit.settings | limit.remedy_settings)

    assert with_remedy == expected
    assert without_remedy != expected, "the limit is gone, so remove it from the page"


def test_each_row_of_the_table_has_a_case():
    table = PAGE.read_text().partition("## Limits and their remedies")[2].partition("\n## ")[0]
    rows = [line for line in table.splitlines() if line.startswith("| ")][2:]
    assert len(rows) == len(LIMITS) - 1  # One row has two cases.
