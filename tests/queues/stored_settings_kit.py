"""Helpers that test_stored_settings.py shares with other tests."""

from __future__ import annotations

from raftlog.state.metadata import FEATURE_LEVEL_MAX


def restart(world):
    for broker_id in range(3):
        world.cluster.stop_broker(broker_id)
        world.restart_all()
        world.run(world.broker(broker_id).ready(), f"broker-{broker_id}")


def upgrade(world, monkeypatch):
    monkeypatch.undo()
    restart(world)
    world.until(lambda: {each.level for each in world.image.brokers.values()} == {FEATURE_LEVEL_MAX})
    world.use(lambda log: log.upgrade())
    world.until(lambda: all(each.feature_level >= 8 for each in world.cluster.brokers.values()))
