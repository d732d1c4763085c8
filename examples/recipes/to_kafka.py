"""Copies the topic "scores" to Kafka, at least once, so records can repeat after a failure."""

from typing import Any

from confluent_kafka import Producer

import raftlog


class ToKafka:
    def __init__(self, settings: dict[str, Any], topic: str) -> None:
        self.producer = Producer({**settings, "enable.idempotence": True, "message.timeout.ms": 10_000})
        self.topic = topic

    def __call__(self, records: list[raftlog.Record]) -> list[None]:
        errors = []
        for record in records:
            self.producer.produce(
                self.topic,
                record.value,
                record.key,
                headers=list(record.headers),
                timestamp=max(record.timestamp_ms, 0),
                on_delivery=lambda error, _: errors.append(error),
            )
        self.producer.flush()
        if error := next(filter(None, errors), None):
            # With any other exception, an outage of Kafka could turn good records into dead letters.
            raise raftlog.RetryLater(5, f"Kafka did not accept a record: {error.str()}")
        return [None] * len(records)


def export(log: raftlog.Log, topic: str, settings: dict[str, Any]) -> raftlog.Processing:
    arguments = settings, topic
    return log.process(topic, None, f"export-{topic}", ToKafka, batch_size=500, fn_constructor_args=arguments)


if __name__ == "__main__":
    export(raftlog.connect(), "scores", {"bootstrap.servers": "kafka-1:9092"}).wait()
