"""A cluster is upgraded one broker at a time while a producer writes to it. Features of the new release are
rejected until the feature level is raised. An old broker that encounters such a feature halts only the
replica that it cannot read.

The simulated new release is the current one with an additional metadata command, an additional field at the
end of a heartbeat, and a different RPC version.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from raftlog.broker.broker import Broker
from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.requests.status import out_of_service_rows
from raftlog.errors import ConfigError, IncompatibleVersion, NeedsUpgrade, RaftlogError
from raftlog.net.rpc import Struct
from raftlog.net.rpc_metadata import UpgradeRequest, UpgradeResponse
from raftlog.net.rpc_peers import BrokerHeartbeat
from raftlog.record.frame import Buffer, FrameKind
from raftlog.state import partition as partition_module
from raftlog.state.command import CommandCodec, CommandStruct
from raftlog.state.metadata import FEATURE_LEVEL_MAX, MetadataState
from raftlog.state.metadata_commands import COMMANDS, AllocateProducerIds, CreateTopic
from raftlog.state.partition import ExpireProducers, SetLogStart
from simulator.checks import observed_state
from simulator.environment.loop import current_node
from simulator.environment.sim_cluster import broker_name
from tests.broker.host_kit import Host
from tests.broker.replication.replication_kit import Writer, check_records

NEW_LEVEL = FEATURE_LEVEL_MAX + 1


class Salute(CommandStruct, frozen=True):
    """The command that the new release adds. Its result is the number of times that it has been applied."""

    type = 999
    needs_level = NEW_LEVEL
    result = int
    word: str


class State2(MetadataState):
    """The metadata of the new release."""

    codec = CommandCodec("metadata", *COMMANDS, Salute)  # type: ignore[type-var]
    level_max = NEW_LEVEL

    def __init__(self) -> None:
        super().__init__()
        self.salutes: list[str] = []

    def copy(self) -> State2:
        copied = super().copy()
        assert isinstance(copied, State2)
        copied.salutes = list(self.salutes)
        return copied

    def _salute(self, command: Salute) -> int:
        self.salutes.append(command.word)
        return len(self.salutes)

    _handlers = {**MetadataState._handlers, Salute: (None, _salute)}  # noqa: RUF012 - as in the base class


class BrokerHeartbeat2(BrokerHeartbeat, frozen=True):
    load: int = 0


class Rolling(Host):
    """A cluster in which each broker can be restarted with either release."""

    def __init__(self, seed: int = 1) -> None:
        super().__init__(seed, 3)
        self.one = self.cluster._broker_class

        class Two(self.one):  # type: ignore[name-defined, misc]
            metadata_machine = State2
            rpc_versions = (2, 3)

            def __init__(self, *arguments: Any) -> None:
                super().__init__(*arguments)
                broadcast = self.peers.broadcast

                def loaded(message: Any) -> None:
                    if isinstance(message, BrokerHeartbeat):
                        message = BrokerHeartbeat2(message.retired, load=7)
                    broadcast(message)

                self.peers.broadcast = loaded

        self.two: type[Broker] = Two

    def restart(self, broker_id: int, release: type[Broker]) -> None:
        """Kill the broker if it runs, and start it with that release."""
        if broker_id in self.cluster.brokers:
            self.cluster.kill_broker(broker_id)
        self.cluster._broker_class = release
        self.cluster.start_broker(broker_id)
        self.cluster.run(self.cluster.brokers[broker_id].ready(), node=broker_name(broker_id))

    def roll(self, release: type[Broker]) -> None:
        for broker_id in range(3):
            self.restart(broker_id, release)

    def let_halt(self) -> None:
        """Disable the simulator's invariant checks, which treat a halted replica as a bug."""
        self.loop.on_step = None

    def metadata(self, broker_id: int) -> MetadataReplica:
        return self.cluster.brokers[broker_id].metadata.replica

    def salute(self, broker_id: int) -> object:
        """Run the new command through this broker, which must run the new release."""
        self.wait(lambda: self.metadata(broker_id).leader_broker is not None)
        self.wait(lambda: any(self.metadata(each).staged is not None for each in self.cluster.brokers))
        call = self.cluster.brokers[broker_id].metadata.call
        return self.cluster.run(call(Salute("hello")), node=broker_name(broker_id))  # type: ignore[arg-type]

    def upgrade(self, level: int = 0) -> UpgradeResponse:
        """Request a higher feature level, as ``raftlog upgrade`` does."""

        async def ask() -> UpgradeResponse:
            client = self.client("operator")
            try:
                answer, _ = await client.call_leader(
                    client.metadata_view, UpgradeRequest(level), timeout=30.0
                )
                return answer
            finally:
                await client.close()

        return self.cluster.run(ask(), node="operator")

    def versions(self, broker_id: int) -> dict[int, int]:
        """Return the RPC version of this broker's connection to each other broker."""
        broker = self.cluster.brokers[broker_id]
        return {
            other: broker.peers.connection(other).rpc_version
            for other in self.cluster.brokers
            if other != broker_id and broker.peers.is_up(other)
        }


@pytest.fixture
def host() -> Iterator[Rolling]:
    made = Rolling()
    yield made
    made.close()


@pytest.mark.slow
def test_a_rolling_upgrade_succeeds_while_a_producer_writes(host: Rolling) -> None:
    writer = Writer(host)
    host.wait(lambda: writer.sent > 20)
    for broker_id in range(3):
        host.restart(broker_id, host.two)
        with pytest.raises(NeedsUpgrade) as caught:
            host.salute(broker_id)
        assert not caught.value.retriable
        assert "raftlog upgrade" in str(caught.value)
        if broker_id < 2:
            with pytest.raises(ConfigError, match="a release that does not support"):
                host.upgrade(NEW_LEVEL)
            answer = host.upgrade()
            assert (answer.level, min(answer.known.values())) == (FEATURE_LEVEL_MAX, FEATURE_LEVEL_MAX)
            host.wait(lambda broker_id=broker_id: len(host.versions(broker_id)) == 2)
            expected = {other: 3 if other < broker_id else 2 for other in range(3) if other != broker_id}
            assert host.versions(broker_id) == expected
        sent = writer.sent
        host.wait(lambda sent=sent: writer.sent > sent + 20)
    host.wait(lambda: all(host.metadata(0).machine.brokers[each].level == NEW_LEVEL for each in range(3)))
    assert host.metadata(0).machine.feature_level == FEATURE_LEVEL_MAX, (
        "the feature level should not rise until an upgrade is requested"
    )
    assert host.upgrade().level == NEW_LEVEL
    assert host.upgrade().level == NEW_LEVEL, "a repeated upgrade should succeed"
    host.wait(lambda: all(host.metadata(each).machine.feature_level == NEW_LEVEL for each in range(3)))
    assert [host.salute(each) for each in range(3)] == [1, 2, 3]
    check_records(host, writer.stop())
    host.wait(lambda: all(host.metadata(each).machine == host.metadata(0).machine for each in range(3)))
    assert {version for each in range(3) for version in host.versions(each).values()} == {3}


def test_after_the_upgrade_an_old_release_is_refused(host: Rolling) -> None:
    host.roll(host.two)
    host.upgrade()
    host.salute(0)
    host.wait(lambda: host.is_equal() and host.metadata(2).node.applied == host.metadata(0).node.applied)
    host.cluster.kill_broker(2)
    host.cluster._broker_class = host.one
    with pytest.raises(IncompatibleVersion, match="newer release"):
        host.cluster.start_broker(2)
    host.restart(2, host.two)
    assert host.salute(2) == 2


@pytest.mark.slow
def test_an_old_broker_that_meets_the_new_command_halts_its_replica_and_no_other(host: Rolling) -> None:
    """The broker is down while the feature level is raised, and then restarts with the old release."""
    host.roll(host.two)
    host.wait(lambda: all(host.metadata(0).machine.brokers[each].level == NEW_LEVEL for each in range(3)))
    host.let_halt()
    host.cluster.kill_broker(2)
    host.wait(lambda: host.leader_id is not None)
    host.upgrade()
    host.salute(0)
    host.produce(5)
    host.cluster._broker_class = host.one
    host.cluster.start_broker(2)
    host.wait(lambda: host.metadata(2).fault is not None)
    stopped = host.metadata(2).machine.applied_index
    assert "feature level" in str(host.metadata(2).fault)
    host.produce(5)
    host.wait(host.is_equal)
    assert host.replica(2).fault is None, "the topic's replica should keep running"
    assert [host.metadata(each).fault for each in (0, 1)] == [None, None]
    # With the new release, the halted replica resumes where it stopped.
    host.cluster.kill_broker(2)
    host.cluster._broker_class = host.two
    host.cluster.start_broker(2)
    host.wait(lambda: host.metadata(2).machine == host.metadata(0).machine)
    assert host.metadata(2).machine.applied_index > stopped
    assert host.metadata(2).machine.salutes == ["hello"]  # type: ignore[attr-defined]


def test_a_partition_whose_log_needs_a_newer_release_waits_for_it(
    host: Rolling, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The partition's other replicas keep running, and so does the rest of the broker, even after a
    restart.
    """

    class Tidy(ExpireProducers, frozen=True):
        type = 999

    known, newer = partition_module._codec, CommandCodec("partition", SetLogStart, ExpireProducers, Tidy)
    old = host.followers()[0]
    old_nodes = {broker_name(old)}

    def decode(payload: Buffer) -> Any:
        node = current_node.get()
        return (known if node is not None and node.name in old_nodes else newer).decode(payload)

    monkeypatch.setattr(partition_module, "decode_command", decode)
    monkeypatch.setattr(observed_state, "decode_command", newer.decode)
    host.let_halt()
    host.produce(5)
    leader = host.leader
    leader.propose(leader.check_serving(), FrameKind.COMMAND, newer.encode(Tidy(0)), lambda *_: None)
    host.produce(5)
    host.wait(lambda: host.replica(old).fault is not None)
    host.restart(old, host.one)
    broker = host.cluster.brokers[old]
    assert host.find(old) is None
    (row,) = out_of_service_rows(broker)
    assert "needs a newer release" in row.fault
    assert host.metadata(old).fault is None
    host.wait(lambda: host.metadata(old).leader_broker is not None)
    assert isinstance(host.cluster.run(broker.metadata.call(AllocateProducerIds(1))), int)
    host.produce(5)
    old_nodes.clear()
    host.restart(old, host.one)
    host.wait(host.is_equal)
    check_end(host)


def check_end(host: Host) -> None:
    assert [record.offset for record in host.consume()] == list(range(host.count))


def test_leaders_propose_no_partition_command_above_the_level(
    host: Rolling, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExpireProducers, "needs_level", NEW_LEVEL)
    host.roll(host.two)
    host.produce(5)
    leader = host.leader
    staged = leader.check_serving()
    assert staged.producers
    with pytest.raises(NeedsUpgrade):
        leader._propose_command(staged, ExpireProducers(1 << 60))
    host.upgrade()
    host.wait(lambda: leader.host.feature_level == NEW_LEVEL)
    leader._propose_command(staged, ExpireProducers(1 << 60))
    host.wait(lambda: not any(host.replica(each).machine.producers for each in range(3)))


@pytest.mark.slow
def test_a_cluster_bootstrapped_by_the_new_release_runs_at_its_feature_level() -> None:
    made = Rolling(2)
    assert made.metadata(0).machine.feature_level == FEATURE_LEVEL_MAX
    made.close()


def test_a_topic_with_settings_of_a_newer_release_does_not_block_other_topics(host: Rolling) -> None:
    create = CreateTopic("odd", b"o" * 16, {"colour": "red"}, False, [[0, 1, 2]])
    leader = next(each for each in host.cluster.brokers.values() if each.metadata.replica.staged is not None)

    # Propose the command directly, because this release would reject a request with the unknown setting.
    async def propose() -> None:
        leader.metadata.replica.command(create, lambda *_: None)

    host.cluster.run(propose(), node=broker_name(leader.broker_id))
    host.wait(lambda: "odd" in leader.image.topics)
    host.cluster.run(host.replace_topic(), node="admin")
    host.count = 0
    host.wait(host.is_equal)
    host.produce(5)
    host.roll(host.two)
    host.wait(host.is_equal)
    check_end(host)


@pytest.mark.slow
@pytest.mark.parametrize("versions", [(1, 1), (3, 5)])
def test_brokers_without_a_common_rpc_version_do_not_talk(host: Rolling, versions: tuple[int, int]) -> None:
    class Far(host.one):  # type: ignore[name-defined, misc]
        rpc_versions = versions

    host.cluster.kill_broker(2)
    host.cluster._broker_class = Far
    host.cluster.start_broker(2)
    host.loop.run_for(3.0)
    assert host.cluster.brokers[2].alive_brokers() == {2}
    host.produce(5)
    with pytest.raises(RaftlogError):
        host.cluster.run(host.cluster.brokers[2].metadata.call(AllocateProducerIds(1)))
    host.restart(2, host.one)
    host.wait(host.is_equal)


class Old(Struct, frozen=True):
    a: int
    b: str = "none"


class New(Struct, frozen=True):
    a: int
    b: str = "none"
    c: tuple[int, ...] = ()


def test_a_field_added_at_the_end_of_a_struct_is_compatible_with_both_releases() -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(New(1, "x", (2,))), type=Old) == Old(1, "x")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(Old(1, "x")), type=New) == New(1, "x", ())
