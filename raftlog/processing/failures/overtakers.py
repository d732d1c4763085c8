"""Keeps the side effects of each key in order, although witnesses are called ahead of their turn."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftlog.processing.item import Item


class Overtakers:
    """The records that have succeeded ahead of a suspect, although calls should be in order."""

    def __init__(self) -> None:
        self._succeeded_out_of_turn: list[Item[Any]] = []

    def note_success(self, items: Sequence[Item[Any]], *, has_overtaken: bool) -> None:
        """Remember these records if an earlier one is failing, and otherwise forget all records."""
        if has_overtaken:
            self._succeeded_out_of_turn += items
        elif self._succeeded_out_of_turn:
            self._succeeded_out_of_turn = []

    def take_back(self, overtaken: Sequence[Item[Any]]) -> list[Item[Any]]:
        """Undo and return the records that have succeeded before one of ``overtaken`` with the same key.

        Calling them again makes the side effects of each key end in the order of its records. They cannot
        have been committed yet, because the earlier record was not done.
        """
        earliest_offsets: dict[tuple[Any, ...], int] = {}
        for record in (item.record for item in overtaken if item.record.key is not None):
            key = record.topic, record.partition, record.key
            earliest_offsets[key] = min(record.offset, earliest_offsets.get(key, record.offset))

        # ``_succeeded_out_of_turn`` holds the records that have succeeded while an earlier one was failing.
        again = []
        for item in self._succeeded_out_of_turn:
            record = item.record
            key = record.topic, record.partition, record.key
            is_later = key in earliest_offsets and record.offset > earliest_offsets[key]
            if is_later and item.is_done and not (item.is_dead or item.is_discarded):
                item.is_done = False
                item.value = None
                item.outputs = ()
                again.append(item)
        return again

    def __bool__(self) -> bool:
        return bool(self._succeeded_out_of_turn)
