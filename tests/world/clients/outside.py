"""A consumer that stores its records and offsets outside the log, as a database sink does.

Its history file serves as the database, with one line per transaction. After a restart, the consumer resumes
from the stored offsets.
"""

from pathlib import Path

import raftlog
from tests.published.client import Client
from tests.published.history import load
from tests.published.plain_clients import seen
from tests.world.clients.trying import trying


def keeper(client: Client, topic: str, partitions: int, folder: Path, kept: str) -> None:
    """Store all records of a topic in the history file.

    Args:
        kept: A glob pattern that matches the histories of this client and its predecessors in ``folder``.
    """
    position = dict.fromkeys(range(partitions), 0)
    for path in folder.glob(kept):
        for event in load(path):
            for partition, offset, _ in event.get("records", ()):
                position[partition] = max(position[partition], offset + 1)

    def keep() -> None:
        places = [raftlog.TopicPartition(topic, partition) for partition in position]
        with client.log.consumer(assign=tuple(places)) as consumer:
            for place in places:
                consumer.seek(place, position[place.partition])
            while not client.over.is_set():
                if records := consumer.poll(0.5):
                    client.history.note("kept", topic=topic, records=seen(records))
                    for record in records:
                        position[record.partition] = record.offset + 1

    while not client.over.is_set():
        trying(client, keep)
