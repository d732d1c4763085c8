"""A broker reads its access control settings from the metadata."""

from raftlog.broker.metadata.access import AccessControl
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import ANONYMOUS, Client
from raftlog.state.metadata import MetadataState


def test_unknown_settings_of_a_newer_release_do_not_disable_the_known_ones() -> None:
    """This happens during a rolling upgrade."""
    image = MetadataState()
    access = AccessControl(lambda: image)
    access.is_current = True
    client = Client(ANONYMOUS, "10.0.0.1")
    assert not access.must_log_in(client)
    image.security = {"login": "required", "from_a_newer_release": True}
    image.access_revision = 1
    assert access.must_log_in(client)
    assert access.allows(client, Operation.READ, Resource.TOPIC, "t")
