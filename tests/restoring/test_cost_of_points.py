"""Measures the figures that the manual gives for the restore points of a compacted topic.

An hour lasts ``KEPT_S`` simulated seconds. Run the test with ``-s`` to see the figures.
"""

import asyncio
import random

import pytest

from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.restoring.restore_kit import simulate

pytestmark = pytest.mark.slow

KEYS, VALUE_BYTES, HOURS = 1000, 1000, 24


@pytest.mark.parametrize(
    ("updates_per_hour", "settings", "expected"),
    [(KEYS, {}, 1.5), (KEYS // 4, {}, 2), (KEYS // 50, {"max_compaction_lag_ms": int(KEPT_S * 1000)}, 50)],
    ids=["busy", "moderate", "quiet"],
)
def test_the_archive_grows_by_a_multiple_of_what_was_written(updates_per_hour, settings, expected):
    async def scenario(log, site):
        async def update(keys):
            async with log.producer() as producer:
                for key in keys:
                    await producer.send("state", rng.randbytes(VALUE_BYTES), key=b"%d" % key)

        async def settled_bytes():
            await asyncio.sleep(3 * KEPT_S)  # Only the hourly points remain after this time.
            return sum(len(data) for data, _ in site.store.objects.values())

        await log.keep_points("7d")
        await log.create_topic(
            "state", config={"cleanup_policy": "compact", "segment_bytes": 1 << 16} | settings
        )
        await update(range(KEYS))
        before = await settled_bytes()
        for _ in range(10 * HOURS):
            await update(rng.choices(range(KEYS), k=updates_per_hour // 10))
            await asyncio.sleep(KEPT_S / 10)
        multiple = (await settled_bytes() - before) / (HOURS * updates_per_hour * VALUE_BYTES)
        print(f"the archive has grown by {multiple:.1f} times what was written")
        assert multiple == pytest.approx(expected, rel=0.25)

    rng = random.Random(1)
    with hurried(UPKEEP):
        simulate(scenario)
