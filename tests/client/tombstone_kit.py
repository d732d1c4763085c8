"""A simulated cluster with the compacted topic ``prices``, whose tombstones can be made to expire."""

import random

from tests.client.idle_world import HOUR, IdleWorld

TOPIC = "prices"
CONFIG = {"cleanup_policy": "compact", "segment_bytes": 64 << 10, "min_cleanable_dirty_ratio": 0.0}


class TombstoneWorld(IdleWorld):
    """The topic begins with the keys ``gone`` and ``kept``, which both have the value ``old``."""

    def __init__(self, brokers=1, **options):
        super().__init__(brokers, **options)
        self.run(self.log.create_topic(TOPIC, config=CONFIG))
        self.send(TOPIC, b"old", key=b"gone")
        self.send(TOPIC, b"old", key=b"kept")

    def delete(self, key=b"gone"):
        self.send(TOPIC, None, key=key)

    def compact(self, topic=TOPIC, key=b"filler"):
        """Fill a segment, and wait until everything before it is compacted."""
        self.send(topic, *(random.Random(n).randbytes(40_000) for n in range(2)), key=key)
        self.send(topic, b"1", key=key)
        self.pass_days(2 / 24, step=HOUR)

    def expire_tombstones(self, topic=TOPIC, key=b"filler"):
        """Let compaction remove all tombstones that have been written so far."""
        self.compact(topic, key)
        self.pass_days(1.25, step=15 * HOUR)
        self.compact(topic, key)
        assert None not in self.values(topic)


def warnings_in(caplog):
    """Return the logged messages about tombstones."""
    return [each for each in caplog.messages if "tombstones" in each]
