"""Collects the numbers of dead letters of all groups from the brokers."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from raftlog.client.admin.descriptions import DeadLetterCount
from raftlog.client.cluster.cluster_client import REQUEST_TIMEOUT_S, ClusterClient
from raftlog.errors import RaftlogError
from raftlog.net.rpc_processors import CountDeadLettersRequest, CountDeadLettersResponse

TIMEOUT_S: Final = 3.0
"""How long to wait for a broker. A broker estimates what it cannot count in a shorter time than this."""


@dataclass(frozen=True, slots=True)
class DeadLetterSurvey:
    """The dead letters that the brokers have counted.

    Args:
        counts: One item for each group, source topic and dead-letter topic that has dead letters.
        complete: The names of the dead-letter topics of which every partition was counted, by topic id.
    """

    counts: list[DeadLetterCount] = field(default_factory=list)
    complete: dict[bytes, str] = field(default_factory=dict)

    def covers(self, topic_ids: Iterable[bytes]) -> bool:
        """Return whether all these dead-letter topics were counted completely."""
        return all(each in self.complete for each in topic_ids)

    def of_group(self, group: str) -> list[DeadLetterCount]:
        """Return the counts of one group."""
        return [each for each in self.counts if each.group == group]


async def count_dead_letters(cluster: ClusterClient, timeout: float = TIMEOUT_S) -> DeadLetterSurvey:
    """Ask all brokers for their counts, omitting brokers that do not respond or run an older release."""
    try:
        metadata = await cluster.metadata(None, timeout=timeout)
    except RaftlogError:
        return DeadLetterSurvey()

    async def ask(broker_id: int) -> CountDeadLettersResponse:
        try:
            async with asyncio.timeout(min(timeout, TIMEOUT_S)):
                connection = await cluster.connections.to(broker_id)
                return (await connection.call(CountDeadLettersRequest(), timeout=REQUEST_TIMEOUT_S))[0]
        except (RaftlogError, TimeoutError):
            return CountDeadLettersResponse([], [])

    brokers = [each.id for each in metadata.brokers if each.state != "lost"]
    responses = await asyncio.gather(*map(ask, brokers))
    if any(each.has_registered for each in responses):
        responses = await asyncio.gather(*map(ask, brokers))
    # During a change of leader, two brokers may report the same partition. Use only one of them.
    counted_by = {place: response for response in responses for place in response.counted}
    names = {row.topic_id: row.name for row in metadata.topics}
    totals = Counter[tuple[str, str, str]]()
    for response in responses:
        for row in response.counts:
            is_chosen = counted_by.get((row.dead_letter_topic_id, row.partition)) is response
            if is_chosen and row.topic_id in names and row.dead_letter_topic_id in names:
                totals[row.group_id, names[row.topic_id], names[row.dead_letter_topic_id]] += row.count
    complete = {
        row.topic_id: row.name
        for row in metadata.topics
        if all((row.topic_id, index) in counted_by for index in range(len(row.partitions)))
    }
    return DeadLetterSurvey([DeadLetterCount(*key, totals[key]) for key in sorted(totals)], complete)
