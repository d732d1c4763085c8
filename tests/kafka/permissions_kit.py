"""Helpers that test_permissions.py shares with other tests."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from kio.schema.errors import ErrorCode

from raftlog.security.acls import Resource
from tests.kafka.permission_table import CODES, NAMES, TOPIC
from tools.reference.permission_needs import (
    Need,
)


def codes_in(value: Any) -> Iterator[str]:
    """Yield the names of all error codes in a response."""
    if isinstance(value, ErrorCode):
        yield value.name
    elif isinstance(value, tuple):
        for each in value:
            yield from codes_in(each)
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            yield from codes_in(getattr(value, field.name))


def is_refused(response: Any, need: Need) -> bool:
    refused = {code for code in codes_in(response) if code.endswith("authorization_failed")}
    if need.is_silent and not refused:
        visible = TOPIC if need.resource is Resource.CLUSTER else NAMES[need.resource]
        return f"'{visible}'" not in repr(response)
    assert refused <= {CODES[need.resource]}
    return bool(refused)
