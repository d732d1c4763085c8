"""Creates the internal topics for consumer groups and transactions when they are first needed.

The topics are defined in ``internal_topics.py``.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from raftlog.broker.metadata.metadata_service import MetadataService
from raftlog.config import BrokerConfig
from raftlog.errors import Busy, RaftlogError
from raftlog.state.image import internal_replication
from raftlog.state.metadata_commands import CreateTopic

_CREATE_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.03


class InternalTopics:
    """Creates internal topics when they are needed.

    Args:
        metadata: The service through which this broker sends commands to the metadata group.
        config: Gives the partition count and segment size of the internal topics.
        random_bytes: Generates topic ids.
    """

    def __init__(
        self, metadata: MetadataService, config: BrokerConfig, random_bytes: Callable[[int], bytes]
    ) -> None:
        self._metadata = metadata
        self._config = config
        self._random_bytes = random_bytes
        self._lock = asyncio.Lock()

    async def ensure(self, names: Sequence[str]) -> None:
        """Create any of the named topics that are missing, and wait until this broker's metadata has them
        all.

        The names must be among ``COORDINATOR_TOPICS``.

        Raises:
            Busy: The topics could not be created in time. The caller should retry.
        """
        error: RaftlogError | None = None
        try:
            async with asyncio.timeout(_CREATE_TIMEOUT_S), self._lock:
                while missing := [name for name in names if name not in self._metadata.image.topics]:
                    error = await self._create(missing[0])
                    await asyncio.sleep(_RETRY_S)
        except TimeoutError:
            raise Busy(f"{', '.join(names)} cannot be created now: {error or 'no answer'}") from None

    async def _create(self, name: str) -> RaftlogError | None:
        """Try to create a topic. Return the error, or None on success."""
        image = self._metadata.image
        config = self._config

        # Count brokers that are down, too. Otherwise a topic created during an outage would permanently have
        # too few replicas. Those brokers catch up later, and while most brokers are down no topic can be
        # created anyway.
        replication = min(internal_replication(image.topics.values()), len(image.brokers))

        try:
            await self._metadata.call(
                CreateTopic(
                    name=name,
                    topic_id=self._random_bytes(16),
                    config={"segment_bytes": config.internal_segment_bytes},
                    internal=True,
                    assignment=self._metadata.place_replicas(image, config.internal_partitions, replication),
                )
            )
        except RaftlogError as error:
            return error  # may be TopicExists, in which case this broker will see the topic soon
        return None
