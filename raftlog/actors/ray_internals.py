"""Gives safe access to Ray's private API, any part of which may disappear in the next Ray release."""

from __future__ import annotations

from typing import Any

import ray


def ray_private(*names: str) -> Any:
    """Return ``ray._private.<names>``, or None if any part of that path does not exist."""
    found: Any = ray
    for name in ("_private", *names):
        found = getattr(found, name, None)
    return found
