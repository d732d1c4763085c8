"""The clock for the timeouts of blocking calls, which must keep running when a user's test freezes time."""

import time
from functools import partial
from typing import Final

monotonic: Final = partial(time.monotonic)
"""``import raftlog`` binds this before any test runs. freezegun replaces the function itself in all modules,
but does not look inside a ``partial``.
"""
