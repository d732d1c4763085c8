"""Names the groups and topics of a ``log.process`` pipeline, and finds them among those of a cluster.

A *stage* is a step of a pipeline that uses ``regroup``. It has the consumer group
``raftlog.stage.<pipeline>.<name>``, and its topics have the same name plus a suffix. The last step has the
pipeline's own name as its group. Permissions, deletions and rewinds all rely on these names, so no other
module builds or parses them.
"""

from collections.abc import Collection
from typing import Final, NamedTuple, Self

from raftlog.util.names import name_with_suffix

STAGE_PREFIX: Final = "raftlog.stage."
"""The prefix keeps the names of stages apart from the users' own groups and topics. A stage's name has no
dot, so each group and topic belongs to exactly one pipeline.
"""
_STATE_SUFFIX: Final = ".state"
_REGROUPED_SUFFIX: Final = ".regrouped"
_STAGE_TOPIC_SUFFIXES: Final = (_REGROUPED_SUFFIX, _STATE_SUFFIX, _REGROUPED_SUFFIX + ".dead")


class PipelineLayout(NamedTuple):
    """The groups and topics that a pipeline has in a cluster or in a restore point.

    The layout may differ from that of the running program, because a removed stage can leave its topic.
    """

    name: str
    stages: list[str]
    """The consumer groups of the ``regroup`` stages, sorted by name."""
    state_topics: list[str]
    """The state topics that exist."""

    @classmethod
    def find(cls, pipeline: str, topics: Collection[str]) -> Self:
        """Return a pipeline's layout, given the names of all topics. Each stage has an internal topic."""
        stages = sorted(stage_of(name) for name in topics if pipeline_of(name) == pipeline)
        states = map(state_topic_of, (pipeline, *stages))
        return cls(pipeline, stages, [name for name in states if name in topics])

    @property
    def groups(self) -> list[str]:
        """The pipeline's own group, followed by those of its stages."""
        return [self.name, *self.stages]

    @property
    def topics(self) -> list[str]:
        """The state topics, followed by the internal topics between the stages.

        Delete them in this order, because the stages cannot be found without their internal topics.
        """
        return [*self.state_topics, *map(internal_topic_of, self.stages)]


def stage_group(pipeline: str, name: str) -> str:
    """Return the name of the consumer group that a pipeline's ``regroup`` stage uses."""
    return f"{STAGE_PREFIX}{pipeline}.{name}"


def state_topic_of(group: str) -> str:
    """Return the name of the topic that holds the state of a pipeline's last step, or of a stage."""
    return name_with_suffix(group, _STATE_SUFFIX)


def late_topic_of(pipeline: str) -> str:
    """Return the name of the topic that receives the late records of all stages of a pipeline."""
    return name_with_suffix(pipeline, ".late")


def internal_topic_of(stage: str) -> str:
    """Return the name of the topic to which a ``regroup`` stage writes its records."""
    return stage + _REGROUPED_SUFFIX


def topics_of_stage(stage: str) -> list[str]:
    """Return the names of all topics that a ``regroup`` stage may create."""
    return [stage + suffix for suffix in _STAGE_TOPIC_SUFFIXES]


def stage_of(topic: str) -> str:
    """Return the consumer group of the ``regroup`` stage that writes to this internal topic."""
    return topic.removesuffix(_REGROUPED_SUFFIX)


def group_of_state(topic: str) -> str | None:
    """Return the group whose state topic would have this name, or None if it is no such name.

    :func:`state_topic_of` shortens very long group names. For such a topic, this function returns the
    shortened name, which no group has.
    """
    return topic.removesuffix(_STATE_SUFFIX) if topic.endswith(_STATE_SUFFIX) else None


def pipeline_of_stage(group: str) -> str | None:
    """Return the name of the pipeline if this group belongs to a ``regroup`` stage, and otherwise None."""
    if not group.startswith(STAGE_PREFIX):
        return None
    return group.removeprefix(STAGE_PREFIX).rpartition(".")[0] or None


def pipeline_of(topic: str) -> str | None:
    """Return the name of the pipeline if this is an internal topic between two stages, and otherwise None."""
    return pipeline_of_stage(stage_of(topic)) if topic.endswith(_REGROUPED_SUFFIX) else None


def stage_of_any_topic(topic: str) -> str | None:
    """Return the stage's group if this is one of :func:`topics_of_stage`, and otherwise None."""
    suffix = next(filter(topic.endswith, _STAGE_TOPIC_SUFFIXES), None)
    return topic.removesuffix(suffix) if suffix is not None and topic.startswith(STAGE_PREFIX) else None


def find_namesakes(topics: Collection[str]) -> dict[str, list[str]]:
    """Map the group of each stage that exists to the topics that its name reveals.

    A stage's default name is that of its first source topic, with dashes for dots, and may continue after a
    further dash. If several topics fit, the longest counts.
    """
    by_dashed_name: dict[str, list[str]] = {}
    for topic in topics:
        by_dashed_name.setdefault(topic.replace(".", "-"), []).append(topic)

    namesakes = {}
    for stage in map(stage_of, filter(pipeline_of, topics)):
        name = stage.rpartition(".")[2]
        while name and name not in by_dashed_name:
            name = name.rpartition("-")[0]
        namesakes[stage] = by_dashed_name.get(name, [])
    return namesakes


def pipeline_of_stage_topic(topic: str) -> str | None:
    """Return the name of the pipeline if this is one of :func:`topics_of_stage`, and otherwise None."""
    return pipeline_of_stage(stage_of_any_topic(topic) or "")
