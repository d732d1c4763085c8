"""The names by which a pipeline's own topics are recognised. ``client/processing/state/layout.py`` has the
format of the state.
"""

from __future__ import annotations

from typing import Final

STATE_SUFFIX: Final = ".state"
PROGRESS_KEY: Final = b"p"
NO_STATE: Final = "function without state"
"""The identity that a pipeline stores if it has event time but no keyed state."""
REGROUPED_SUFFIX: Final = ".regrouped"
"""A stage of ``regroup`` has the group ``<pipeline>.<name>``, and writes to a topic with this suffix added.

The name has no dot, so the topic's name alone says which pipeline it belongs to.
"""


def stage_of(topic: str) -> str:
    """Return the group of the stage that writes an internal topic."""
    return topic.removesuffix(REGROUPED_SUFFIX)


def pipeline_of(topic: str) -> str | None:
    """Return the group of the pipeline that owns an internal topic, or None for any other topic."""
    return (stage_of(topic).rpartition(".")[0] or None) if topic.endswith(REGROUPED_SUFFIX) else None
