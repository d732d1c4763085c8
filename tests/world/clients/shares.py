"""A share group of Kafka's protocol, with librdkafka's consumer."""

from confluent_kafka import AcknowledgeType, KafkaException, ShareConsumer

from tests.published.client import Client


def sharer(client: Client, servers: str, topic: str, group: str) -> None:
    """Accept every delivered record, and record the topic and the values in a ``done`` event."""
    consumer = ShareConsumer(
        {
            "bootstrap.servers": servers,
            "group.id": group,
            "share.acknowledgement.mode": "explicit",
            "log_level": 0,
        }
    )
    consumer.subscribe([topic])
    while not client.over.is_set():
        try:
            messages = [each for each in consumer.poll(0.5) if each.error() is None]
            if messages:
                values = [(each.value() or b"").decode() for each in messages]
                client.history.note("done", topic=topic, values=values)
            for message in messages:
                consumer.acknowledge(message, AcknowledgeType.ACCEPT)
        except KafkaException as error:
            client.history.note("trouble", error=str(error))
            client.over.wait(0.2)
    consumer.close()
