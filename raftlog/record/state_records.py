"""The names by which a pipeline's own topics are recognised. ``processing/state/layout.py`` has the
format of the state.
"""

from __future__ import annotations

from typing import Final

STATE_SUFFIX: Final = ".state"
PROGRESS_KEY: Final = b"p"
NO_STATE: Final = "function without state"
"""The identity that a pipeline stores if it has event time but no keyed state."""
REPLAY_EFFECTS: Final = (
    "processing records again writes their results again: a table that appends then has them twice, and one "
    "that upserts replaces its rows; if the table appends, or if the keys, the windows or a filter have "
    "changed, rebuild it from a new output topic"
)
"""The warning about side effects that is appended to every message which suggests rewinding a pipeline."""
STAGE_PREFIX: Final = "raftlog.stage."
"""The prefix of the names that belong to a *stage*, which is a step of a pipeline that uses ``regroup``.

A stage has the consumer group ``raftlog.stage.<pipeline>.<name>``, and its topics have the same name plus a
suffix. Permissions and deletions rely on these names. The prefix keeps them apart from the users' own groups
and topics. A stage's name has no dot, so each group and topic belongs to exactly one pipeline.
"""
REGROUPED_SUFFIX: Final = ".regrouped"
"""The suffix of the internal topic to which a pipeline's ``regroup`` stage writes its records."""
STAGE_TOPIC_SUFFIXES: Final = (REGROUPED_SUFFIX, STATE_SUFFIX, REGROUPED_SUFFIX + ".dead")


def stage_group(pipeline: str, name: str) -> str:
    """Return the name of the consumer group that a pipeline's ``regroup`` stage uses."""
    return f"{STAGE_PREFIX}{pipeline}.{name}"


def stage_of(topic: str) -> str:
    """Return the consumer group of the ``regroup`` stage that writes to this internal topic."""
    return topic.removesuffix(REGROUPED_SUFFIX)


def pipeline_of_stage(group: str) -> str | None:
    """If this group belongs to a ``regroup`` stage of a pipeline, return the pipeline's name. Otherwise
    return None.
    """
    if not group.startswith(STAGE_PREFIX):
        return None
    return group.removeprefix(STAGE_PREFIX).rpartition(".")[0] or None


def pipeline_of(topic: str, suffixes: tuple[str, ...] = (REGROUPED_SUFFIX,)) -> str | None:
    """Return the group of the pipeline that owns an internal topic, or None for any other topic.

    Args:
        suffixes: the kinds of topics to recognise, from ``STAGE_TOPIC_SUFFIXES``.
    """
    suffix = next(filter(topic.endswith, suffixes), None)
    return None if suffix is None else pipeline_of_stage(topic.removesuffix(suffix))
