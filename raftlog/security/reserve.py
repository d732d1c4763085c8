"""Keeps one user from exhausting a limit that all users share. The last tenth is reserved for users who hold
only a few items.
"""

from __future__ import annotations

from typing import Final

HEAVY_USER_THRESHOLD: Final = 10
"""A user who already holds this many items may not use the reserved last tenth of a shared limit."""


def is_only_reserve_left(taken: int, limit: int) -> bool:
    """Return whether only the reserved last tenth of ``limit`` is left."""
    return taken >= limit - limit // 10
