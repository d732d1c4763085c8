"""The form of a health rule, and the input that every rule receives."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftlog.client.admin.descriptions import (
    ClusterDescription,
    DeadLetterCount,
    GroupDescription,
    TopicDescription,
)
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.queues import QueueDescription
from raftlog.util.commands import shell_command

LAG_MAX: Final = 100_000
"""A consumer group is reported as a problem if its lag, summed over all partitions, exceeds this many
records.
"""


@dataclass(frozen=True, slots=True)
class Survey:
    """The descriptions of one cluster, from which every rule works. See ``judge`` for the fields."""

    cluster: ClusterDescription
    topics: Sequence[TopicDescription] = ()
    groups: Sequence[GroupDescription] = ()
    queues: Sequence[QueueDescription] = ()
    dead_letters: Sequence[DeadLetterCount] = ()
    deployments: Sequence[Problem] = ()
    lag_max: int = LAG_MAX

    @property
    def all_topics(self) -> list[TopicDescription]:
        """The users' topics, followed by the cluster's internal topics."""
        return [*self.topics, *self.cluster.internal]

    def command(self, words: str, /, *arguments: object, **options: object) -> str:
        """Format a command that acts on this cluster. The arguments are those of ``shell_command``."""
        return shell_command(words, *arguments, cluster=self.cluster.name, **options)


Rule: TypeAlias = Callable[[Survey], Iterator[Problem]]
"""A function that yields the problems of one sort that it finds in a survey. It does no I/O."""
