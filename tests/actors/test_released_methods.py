"""Checks that the actors keep the methods that released versions expect.

During a rolling upgrade, the new release loads Ray's pickles of the old actor classes, and old programs load
those of the new classes. So does an old metadata actor during a rollback. Each pickle names every method. If
one method is unknown, Ray rejects every call that has arguments.
"""

from __future__ import annotations

import inspect

import pytest

from raftlog.actors.broker import BrokerHost
from raftlog.actors.metadata import MetadataHost

RELEASED = {
    BrokerHost: "_disk found restore archive had_archive keep_clients_out save_groups has_data start "
    "_note_progress progress _export_metrics _info launch learn info ready watch clients exchange stop",
    MetadataHost: "bootstrap spec origin pid brokers plan stop",
}


@pytest.mark.parametrize("actor", RELEASED)
def test_a_detached_actor_has_exactly_the_released_methods_including_private_ones(actor):
    methods = {name for name, _ in inspect.getmembers(actor, inspect.isroutine) if not name.startswith("__")}
    assert methods == set(RELEASED[actor].split())
