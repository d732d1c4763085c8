"""A broker saves the information that it needs for its next start, even if its disk is temporarily full."""

from raftlog.storage.identity import find_identity
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import Host


def test_an_address_learned_while_the_disk_was_full_is_saved_later() -> None:
    host = Host(1)
    disk = host.cluster.disks[0]
    disk.capacity = disk.used_bytes
    joined = host.cluster.join_broker()
    host.wait(lambda: 0 in host.cluster.brokers and joined in host.cluster.brokers[0].identity.addresses)
    host.loop.run_for(5.0)
    disk.capacity = None
    host.loop.run_for(5.0)
    saved = host.cluster.run(find_identity(disk), node=broker_name(0))
    host.close()
    assert saved is not None
    assert joined in saved.addresses
