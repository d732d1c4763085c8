"""Where all users share a limit, no single one may use it up: the last tenth is for those who have few."""

from __future__ import annotations

from typing import Final

FEW: Final = 10
"""Who has so many gets nothing of the reserve."""


def is_reserved(taken: int, limit: int) -> bool:
    """Whether only the reserve is left."""
    return taken >= limit - limit // 10
