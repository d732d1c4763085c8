"""Raises the open-file limit of a broker process.

Each partition that is being written keeps its newest segment open, and many shells and services start
processes with a limit of only 1,024.
"""

import resource
from contextlib import suppress
from typing import Final

_OPEN_MAX: Final = 10_240
"""The fallback limit for macOS, which reports an unlimited hard limit but rejects it as a soft limit
(setrlimit(2)).
"""


def raise_open_file_limit() -> None:
    """Raise this process's soft limit on open files to the hard limit, which the administrator sets."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, _OPEN_MAX)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
