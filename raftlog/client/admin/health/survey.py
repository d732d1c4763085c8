"""Defines the type of a health rule, and the input that every rule receives."""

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
    """The input of every health rule: the descriptions of one cluster. The fields are the arguments of
    ``judge``.
    """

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
        """Format a shell command for this cluster, to suggest as a remedy. See ``shell_command`` for the
        arguments.
        """
        return shell_command(words, *arguments, cluster=self.cluster.name, **options)


Rule: TypeAlias = Callable[[Survey], Iterator[Problem]]
"""A health rule: a function that inspects a ``Survey`` and yields one kind of problem. It does no I/O."""
