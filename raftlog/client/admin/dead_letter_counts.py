"""Collects the numbers of dead letters of all groups from the brokers."""

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftlog.client.admin.descriptions import DeadLetterCount
from raftlog.client.cluster.cluster_client import REQUEST_TIMEOUT_S, ClusterClient
from raftlog.errors import RaftlogError
from raftlog.net.rpc_metadata import TopicRow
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
        return all(topic_id in self.complete for topic_id in topic_ids)

    def of_group(self, group: str) -> list[DeadLetterCount]:
        """Return the counts of one group."""
        return [count for count in self.counts if count.group == group]


async def count_dead_letters(cluster: ClusterClient, timeout: float = TIMEOUT_S) -> DeadLetterSurvey:
    """Ask all brokers for their counts, omitting brokers that do not respond."""
    try:
        metadata = await cluster.metadata(None, timeout=timeout)
    except RaftlogError:
        return DeadLetterSurvey()

    async def ask(broker_id: int) -> CountDeadLettersResponse:
        try:
            # The outer timeout is the one that limits the wait, including the time to connect. ``call``
            # requires a timeout too, but that one is longer and is never reached.
            async with asyncio.timeout(min(timeout, TIMEOUT_S)):
                connection = await cluster.connections.to(broker_id)
                response, _ = await connection.call(CountDeadLettersRequest(), timeout=REQUEST_TIMEOUT_S)
                return response
        except RaftlogError, TimeoutError:
            return CountDeadLettersResponse([], [])

    brokers = [broker.id for broker in metadata.brokers if broker.state != "lost"]
    responses = await asyncio.gather(*map(ask, brokers))
    # Brokers count a dead-letter topic with a custom name only once it is registered as one, and this request
    # makes them register any that are missing. The leaders of such a topic may have responded before they
    # knew of it, so ask again.
    if any(response.has_registered for response in responses):
        responses = await asyncio.gather(*map(ask, brokers))
    return _combine(responses, metadata.topics)


def _combine(responses: Sequence[CountDeadLettersResponse], topics: Sequence[TopicRow]) -> DeadLetterSurvey:
    """Add up the brokers' counts, leaving out those of topics that are not among ``topics``."""
    # During a change of leader, two brokers may report the same partition of a dead-letter topic. Choose one
    # response for each (topic id, partition).
    counted_by = {partition: response for response in responses for partition in response.counted}
    names = {row.topic_id: row.name for row in topics}

    totals = Counter[tuple[str, str, str]]()
    for response in responses:
        for row in response.counts:
            is_chosen = counted_by.get((row.dead_letter_topic_id, row.partition)) is response
            if is_chosen and row.topic_id in names and row.dead_letter_topic_id in names:
                totals[row.group_id, names[row.topic_id], names[row.dead_letter_topic_id]] += row.count
    counts = [DeadLetterCount(*key, totals[key]) for key in sorted(totals)]

    # If a partition of a topic was not counted, the topic's total could be too low.
    fully_counted = {
        row.topic_id: row.name
        for row in topics
        if all((row.topic_id, index) in counted_by for index in range(len(row.partitions)))
    }
    return DeadLetterSurvey(counts, fully_counted)
