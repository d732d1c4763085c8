"""Checks that the actors keep the methods that released versions expect.

During a rolling upgrade, the new release loads Ray's pickles of the old actor classes, and old programs load
those of the new classes. Each pickle names every method. If one method is unknown, Ray rejects every call
that has arguments.
"""

from __future__ import annotations

import pytest

from raftlog.actors.broker import BrokerHost
from raftlog.actors.metadata import MetadataHost

RELEASED = {
    BrokerHost: "_disk found restore archive had_archive keep_clients_out save_groups has_data start "
    "_note_progress progress _export_metrics _info launch learn info ready watch clients exchange stop",
    MetadataHost: "bootstrap spec origin pid brokers plan stop",
}


@pytest.mark.parametrize("actor", RELEASED)
def test_no_released_method_of_a_lasting_actor_is_gone(actor):
    assert [name for name in RELEASED[actor].split() if not hasattr(actor, name)] == []


def test_the_metadata_actor_has_no_method_that_old_programs_lack():
    assert {name for name in vars(MetadataHost) if not name.startswith("_")} == set(
        RELEASED[MetadataHost].split()
    )
