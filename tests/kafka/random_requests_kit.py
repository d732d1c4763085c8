"""Helpers that test_random_requests.py shares with other tests."""

from __future__ import annotations

import datetime
import random
from typing import Any

from raftlog.kafka.entities import _fields


def random_values(cls: Any, rng: random.Random) -> dict[str, Any]:
    """Return random values for a request's fields, from small sets so that some name existing resources."""
    values: dict[str, Any] = {}
    for field in _fields(cls):
        if field.is_array and field.entity is not None:
            values[field.name] = [random_values(field.entity, rng) for _ in range(rng.randrange(3))]
        elif isinstance(field.default, datetime.timedelta):
            values[field.name] = datetime.timedelta(milliseconds=rng.choice([0, 10, 6000]))
        elif isinstance(field.default, str):
            values[field.name] = rng.choice(["t", "g", ""])
        elif type(field.default) is int:
            values[field.name] = rng.choice([0, 1, -1, 5, 127])
    return values
