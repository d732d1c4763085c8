"""A run with ``until="end"`` waits for an open transaction, but not once it is asked to stop."""

import asyncio

import pytest

from raftlog import State
from tests.client.idle_world import IdleWorld


@pytest.mark.parametrize(
    "settings",
    [{}, {"state": State()}, {"order": "none"}, {"order": "key"}],
    ids=["partition", "state", "none", "key"],
)
def test_a_stop_ends_the_wait_and_the_next_run_gets_every_record(settings):
    seen = []

    def note(record, state=None):
        seen.append(record.value)

    async def program(log):
        async with log.producer() as plain, log.producer(transactional_id="slow") as producer:
            await (await plain.send("t", b"before", key=b"k"))
            async with producer.transaction() as txn:
                await (await txn.send("t", b"open", key=b"k"))
                await (await plain.send("t", b"behind", key=b"k"))

                processing = log.process("t", None, "g", note, until="end", **settings)
                await asyncio.sleep(1)
                async with asyncio.timeout(3):
                    await processing.stop()
                assert not processing.has_reached_end

        await log.process("t", None, "g", note, until="end", **settings).wait()

    with IdleWorld() as world:
        world.topics("t")
        world.run(program(world.log))
    assert sorted(seen) == [b"before", b"behind", b"open"]
