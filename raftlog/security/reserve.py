"""Keeps one user from exhausting a limit that all users share. The last tenth is reserved for users who hold
only a few items.
"""

from typing import Final

HEAVY_USER_THRESHOLD: Final = 10
"""The last tenth of a limit that all users share is reserved for light users. A user who already holds this
many of the limited items does not count as one.
"""


def is_only_reserve_left(taken: int, limit: int) -> bool:
    """Return whether at least nine tenths of a shared ``limit`` are taken. The rest is reserved for users who
    hold only a few items.
    """
    return taken >= limit - limit // 10
