"""The names by which a state topic is recognised. ``client/processing/state/layout.py`` has its format."""

from __future__ import annotations

from typing import Final

STATE_SUFFIX: Final = ".state"
PROGRESS_KEY: Final = b"p"
NO_STATE: Final = "function without state"
"""The identity that a pipeline stores if it has event time but no keyed state."""
