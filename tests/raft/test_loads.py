"""When entries are no longer in memory, the leader asks its host to load them, within the limits of the
follower's window.
"""

from typing import Any

from raftlog.raft.progress import ProgressState
from raftlog.raft.types import AppendResponse, HeartbeatResponse, LoadRequest, Message
from tests.raft.raft_cluster import Cluster, chain


def no_answers(message: Message) -> bool:
    return not isinstance(message, AppendResponse | HeartbeatResponse)


def behind(**settings: Any) -> Cluster:
    """Return a group whose leader 1 has 30 entries that are not in memory. Follower 3 is reachable, and has
    none of them.
    """
    cluster = Cluster(3, cache_bytes_max=0, **settings)
    cluster.elect(1)
    cluster.isolate(3)
    for number in range(30):
        cluster.propose(1, b"%d" % number)
        cluster.settle()
    cluster.nodes[1].peer_lost(3, cluster.now)
    cluster.heal()
    cluster.sent.clear()
    assert cluster.nodes[1].entries_in_memory(2, 3) is None
    assert cluster.nodes[1].entries_in_memory(32, 32) == []
    return cluster


def test_entries_below_memory_are_loaded_one_request_at_a_time() -> None:
    cluster = behind(append_bytes_max=200)
    leader = cluster.nodes[1]
    leader.peer_restored(3, cluster.now)
    ready = leader.ready()
    (probe,) = ready.messages
    assert probe.entries == (), "a probe should not carry entries that would have to be loaded"
    assert ready.loads == ()
    cluster.deliver(probe)
    cluster.settle(only=no_answers)
    leader.step(AppendResponse(1, 3, 1, 1), cluster.now)
    ready = leader.ready()
    assert ready.loads == (LoadRequest(3, 2, 200),)
    assert ready.messages == ()
    cluster.propose(1, b"x")
    assert leader.ready().loads == (), "only one load should be in flight for a follower"
    entries = cluster.log_of(1)[1:4]
    leader.on_loaded(3, entries)
    sent = [message for message in leader.ready().messages if message.to == 3 and message.entries]
    assert [message.entries for message in sent] == [tuple(entries)]
    assert sent[0].prev_crc == entries[0].prev_crc
    cluster.settle()


def test_a_follower_far_behind_catches_up_through_loads() -> None:
    cluster = behind(append_bytes_max=200, inflight_messages_max=2)
    cluster.nodes[1].peer_restored(3, cluster.now)
    cluster.settle()
    assert cluster.nodes[3].applied == 31
    assert cluster.log_of(3) == cluster.log_of(1)


def test_a_loaded_entry_waits_for_room_in_the_window() -> None:
    cluster = behind(append_bytes_max=100, inflight_bytes_max=100)
    leader, progress = cluster.nodes[1], cluster.nodes[1].progress[3]
    log = cluster.log_of(1)
    leader.peer_restored(3, cluster.now)
    leader.ready()
    leader.step(AppendResponse(1, 3, 1, 1), cluster.now)
    assert leader.ready().loads == (LoadRequest(3, 2, 100),)
    leader.on_loaded(3, log[1:3])
    room = 100 - progress.inflight_bytes
    assert 0 < room < log[3].size
    assert leader.ready().loads == (LoadRequest(3, 4, room),)
    leader.on_loaded(3, log[3:4])  # Storage returns at least one entry, even if it exceeds the limit.
    assert progress.inflight_messages == 1
    assert progress.inflight_bytes <= 100
    cluster.propose(1, b"x")
    assert leader.ready().loads == (), (
        "the entry should not be loaded again while it does not fit in the window"
    )
    leader.step(AppendResponse(1, 3, 1, 3), cluster.now)
    assert leader.ready().loads == (LoadRequest(3, 4, 100),)
    leader.on_loaded(3, log[3:5])
    assert progress.next == 6
    assert progress.next_entry_bytes == 0


def test_a_failed_load_is_retried_at_the_next_response() -> None:
    cluster = behind()
    leader = cluster.nodes[1]
    leader.peer_restored(3, cluster.now)
    while not cluster.loads:
        cluster.take_ready(1)
        if cluster.wire:
            cluster.deliver(cluster.wire.popleft())
        for replica in (2, 3):
            cluster.take_ready(replica)
            cluster.sync(replica)
    cluster.loads.clear()
    leader.on_load_failed(3)
    cluster.settle()
    assert cluster.nodes[3].applied == 1
    cluster.advance(100)
    assert cluster.nodes[3].applied == 31
    leader.on_load_failed(3)
    leader.on_load_failed(42)
    assert leader.progress[3].state is ProgressState.REPLICATE


def test_loads_that_come_too_late_are_dropped() -> None:
    cluster = behind()
    leader = cluster.nodes[1]
    log = cluster.log_of(1)
    leader.on_loaded(3, log[1:3])
    leader.on_loaded(42, log[1:3])
    leader.peer_restored(3, cluster.now)
    while not cluster.loads:
        cluster.take_ready(1)
        if cluster.wire:
            cluster.deliver(cluster.wire.popleft())
        for replica in (2, 3):
            cluster.take_ready(replica)
            cluster.sync(replica)
    cluster.loads.clear()
    # Deliver a stale load: its entry is not the one that the leader's log has at this index.
    leader.on_loaded(3, chain([9], first=2, prev_crc=log[0].crc))
    ready = leader.ready()
    assert not [message for message in ready.messages if message.to == 3 and message.entries]
    assert len(ready.loads) == 1, "the leader should request the load again"
    leader.on_loaded(3, [])
    assert len(leader.ready().loads) == 1
    leader.on_loaded(3, log[5:6])  # This is not the entry that the follower needs next.
    assert len(leader.ready().loads) == 1
    cluster.serve_load()
    leader.on_loaded(3, log[1:])
    cluster.settle()
    assert cluster.nodes[3].applied == 31


def test_entries_that_the_host_evicts_are_dropped_from_the_in_memory_log() -> None:
    """Only durable entries are evicted."""
    cluster = Cluster(3)
    cluster.elect(1)
    for number in range(5):
        cluster.propose(1, b"%d" % number)
    cluster.settle()
    leader = cluster.nodes[1]
    assert leader.entries_in_memory(2, 6) is not None
    leader.evict(3)
    assert leader.entries_in_memory(3, 6) is None
    assert leader.entries_in_memory(4, 6) is not None
    leader.evict(100)
    assert cluster.log_of(1)[-1].index == 6
    assert leader.entries_in_memory(6, 6) is None
