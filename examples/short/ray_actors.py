"""Three Ray tasks write to a topic, and two Ray actors read it as one consumer group."""

import uuid

import ray

import raftlog


@ray.remote
def measure(log: raftlog.Log, upload: uuid.UUID, sensor: int) -> None:
    """Send 100 readings of one sensor in order, and only once even if Ray retries the task."""
    with log.once(upload) as txn:
        for number in range(100):
            txn.send("temperatures", {"celsius": 20 + number % 5}, key=sensor)


class Reader:
    """A member of the group "monitor", whose members divide the partitions among themselves."""

    def __init__(self, log: raftlog.Log) -> None:
        self.log = log

    @ray.method
    def read(self) -> int:
        """Read until no record has arrived for five seconds, and return the number of records."""
        count = 0
        with self.log.consumer("temperatures", group="monitor") as consumer:
            while records := consumer.poll(timeout=5.0):
                count += len(records)  # process the records here, before the commit
                consumer.commit()
        return count


log = raftlog.start()
log.create_topic("temperatures", partitions=4, exist_ok=True)
ray.get([measure.remote(log, uuid.uuid4(), sensor) for sensor in range(3)])

readers = [ray.remote(Reader).remote(log) for _ in range(2)]
print("read", sum(ray.get([reader.read.remote() for reader in readers])), "records")
