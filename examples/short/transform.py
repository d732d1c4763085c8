"""Transforms one topic into another exactly once, and shows where a bad record goes."""

import raftlog


def to_fahrenheit(record: raftlog.Record) -> str:
    """Convert a temperature. A value that is not a number raises ValueError."""
    return f"{float(record.value) * 1.8 + 32:.1f}"


log = raftlog.start()
for topic in ("celsius", "fahrenheit"):
    log.create_topic(topic, exist_ok=True)
with log.producer() as producer:
    producer.send_batch("celsius", ["0", "warm", "100"])

# Add workers=3 to run in Ray actors, and leave out until= to keep running.
log.process("celsius", "fahrenheit", "convert", to_fahrenheit, dead_letter_on=ValueError, until="end").wait()

for topic in ("fahrenheit", "celsius.dead"):
    with log.consumer(topic) as consumer:
        print(topic, [record.value for record in consumer.records(until="end")])
