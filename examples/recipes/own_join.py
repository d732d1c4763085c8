"""Joins two topics with a function of your own. Records with the same key share one state, whatever their
topic.
"""

import raftlog


def join(record: raftlog.Record, state: raftlog.KeyState) -> list[str] | None:
    """Keep a user's clicks until the name has arrived, because a click may be written first."""
    seen = state.value = state.value or {"name": None, "pages": []}
    if record.topic == "users":
        seen["name"] = record.value.decode()
    else:
        seen["pages"].append(record.value.decode())
    if seen["name"] is None:
        return None
    pages, seen["pages"] = seen["pages"], []
    return [f"{seen['name']} {page}" for page in pages]


log = raftlog.start()
for topic in ("users", "user-clicks", "named-clicks"):
    log.create_topic(topic, partitions=4, exist_ok=True)
with log.producer() as producer:
    producer.send("user-clicks", "/home", key=7)
    producer.send("users", "Ada", key=7)

log.process(["users", "user-clicks"], "named-clicks", "join", join, state=raftlog.State(), until="end").wait()
with log.consumer("named-clicks") as consumer:
    print([record.value for record in consumer.records(until="end")])
