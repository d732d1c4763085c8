"""The releases before this one. Tests open what each has written, and upgrade from the last one."""

from __future__ import annotations

from typing import Final

RELEASES: Final = {"0.1.0": "a711ed59"}
"""Version -> its commit or tag, oldest first."""
LAST_RELEASE: Final = list(RELEASES.values())[-1]
