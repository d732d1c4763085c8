"""Validates the arguments of ``log.mirror``, and converts them to settings for a ``log.process`` worker."""

import uuid
from dataclasses import dataclass, field
from datetime import datetime

from raftlog.client.consumer.offsets import check_count, stops_at_end, to_ms
from raftlog.client.work.work import Work
from raftlog.config import ProcessConfig
from raftlog.errors import ConfigError
from raftlog.model.mirror_notes import mirror_group
from raftlog.processing.mirror.client_settings import KafkaSettings, check_settings
from raftlog.processing.mirror.kafka_client import KafkaClient, Start
from raftlog.util.extras import importing
from raftlog.util.names import validate_topic_name


@dataclass(frozen=True, slots=True)
class Mirror:
    """The settings of a mirror. A worker receives this object where ``log.process`` would pass the user's
    function.
    """

    topic: str
    kafka: KafkaSettings = field(repr=False)
    source: str
    start: Start
    accept: str | None

    def __call__(self) -> KafkaClient:
        """Return a new client for Kafka, which connects at its first use."""
        with importing("Log.mirror", "mirror"):
            from raftlog.processing.mirror.librdkafka import LibrdkafkaClient
        return LibrdkafkaClient(self.kafka, self.source, mirror_group(self.topic), self.accept)


def plan_mirror(
    topic: str,
    kafka: KafkaSettings,
    source: str | None,
    start: Start | datetime,
    accept: str | None,
    workers: int,
    until: str | None,
) -> tuple[Work, Mirror]:
    """Validate the arguments of ``log.mirror``.

    Raises:
        ConfigError, InvalidTopic.
    """
    group = mirror_group(validate_topic_name(topic))
    check_count(workers, "workers")
    begin: Start = start if isinstance(start, str) else max(to_ms(start), 0)
    if isinstance(begin, str) and begin not in ("earliest", "latest"):
        raise ConfigError(
            f"start must be 'earliest', 'latest', a datetime or milliseconds since the epoch, got {start!r}"
        )
    if not isinstance(accept, str | None):
        raise ConfigError(f"accept must be the string that the mirror's error has named, got {accept!r}")

    settings = kafka if callable(kafka) else check_settings(kafka)
    source = topic if source is None else validate_topic_name(source)
    mirror = Mirror(topic, kafka=settings, source=source, start=begin, accept=accept)

    # This name becomes the transactional id. Brokers split the id at the slash to find the mirror's group and
    # check its permissions. The split is unambiguous, because topic names cannot contain a slash.
    name = f"{group}/{uuid.uuid4().hex}"
    # The workers form a group on the destination topic only to divide its partitions, so that topic is their
    # source.
    work = Work(
        source=(topic,),
        sink=None,
        group=group,
        config=ProcessConfig(),
        name=name,
        until_end=stops_at_end(until),
    )
    return work, mirror
