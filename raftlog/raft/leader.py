"""The leader's side of replication: sends entries, counts acknowledgements, and advances the commit index.

Inputs only set a flag that something may have to be sent (``replication_due``). :func:`replicate` then checks
every follower once, when the host takes the Ready. All proposals between two Readys thus become one message
per follower, and a new commit index is piggybacked on entries that are due anyway.
"""

from collections.abc import Callable, Sequence

from raftlog.raft import heartbeats, quiescence, transfer
from raftlog.raft.confchange import leave
from raftlog.raft.confstack import encode_conf
from raftlog.raft.node import Node
from raftlog.raft.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from raftlog.raft.proposals import append_entry, track_members
from raftlog.raft.quorum import is_voter, quorum_index
from raftlog.raft.types import AppendRequest, AppendResponse, Entry, HeartbeatResponse, LoadRequest, Role
from raftlog.record.frame import FrameKind


def become_leader(node: Node) -> None:
    """Become the leader and append a no-op immediately, so that entries of earlier terms can be committed
    (Raft section 8).
    """
    node.role = Role.LEADER
    node.leader = node.id
    node.votes = {}
    node.fast_retry_until_ms = 0
    log = node.log
    node.progress = {}
    track_members(node)
    node.uncommitted_bytes = log.size_of(log.commit + 1, log.last_index + 1)
    node.term_start = append_entry(node, FrameKind.NOOP, b"", node.log_time.at(node.now_ms)).index
    node.deadline_ms = node.now_ms + node.config.heartbeat_ms


# -- commit --------------------------------------------------------------------------------------------------


def advance_commit(node: Node) -> None:
    """Commit the entries that a quorum holds durably. Only entries of this term count.

    An entry of an earlier term may be overwritten even if a majority has it (Raft figure 8), so it is
    committed together with the first entry of this term. Terms never decrease along the log, and this term
    began at ``term_start``, so comparing indexes is enough.
    """
    conf = node.confs.current
    match = {}
    for replica, progress in node.progress.items():
        match[replica] = progress.match
    # Like any other copy, the leader's own counts only once it is synced.
    match[node.id] = node.durability.index
    index = quorum_index(conf, match)
    log = node.log
    if index > log.commit and index >= node.term_start:
        node.uncommitted_bytes -= log.size_of(log.commit + 1, index + 1)
        log.commit = index
        node.tick_soon()
        node.replication_due = node.replication_due or node.config.announce_commits
        _configuration_committed(node)


def _configuration_committed(node: Node) -> None:
    """Take the next step of a configuration change once the current configuration is committed.

    The leader leaves a joint configuration, or steps down if it is no longer a voter.
    """
    conf = node.confs.current
    if node.log.commit < node.confs.current_index:
        return
    if conf.is_joint and conf.auto_leave:
        append_entry(node, FrameKind.CONF, encode_conf(leave(conf)), node.log_time.at(node.now_ms))
    elif not is_voter(conf, node.id):
        # Thesis section 4.2.2: until now this leader has managed the group without counting itself. It tells
        # the others about the commit before it steps down.
        replicate(node, announce=True)
        step_down(node)


# -- sending -------------------------------------------------------------------------------------------------


def replicate(node: Node, *, announce: bool = False) -> None:
    """Send every follower as many entries as its in-flight window allows.

    Args:
        node: A leader.
        announce: Whether to send followers a new commit index even if they get no entries.
    """
    node.replication_due = False
    node.tick_soon()
    announce = announce or node.config.announce_commits
    if node.reads.arrived:
        heartbeats.start_round(node)
    for progress in node.progress.values():
        if progress.connected:
            if progress.state is REPLICATE:
                _send_entries(node, progress, announce)
            elif progress.state is PROBE and not progress.paused:
                _probe(node, progress)


def _send_entries(node: Node, progress: Progress, announces_commit: bool) -> None:
    """Send entries until the follower's in-flight window is full.

    If no entries are sent and ``announces_commit`` is set, send a new commit index on its own.
    """
    log = node.log
    config = node.config
    sent = False
    while progress.next <= log.last_index:
        if progress.next < log.first_index:
            _need_snapshot(node, progress)
            return
        window = progress.window_bytes(config.inflight_messages_max, config.inflight_bytes_max)
        if not window or progress.loading:
            break
        limit = min(window, config.append_bytes_max)
        # ``log.offset`` is the index of the first entry in memory. The follower needs earlier ones, so ask
        # the host to load them. If an earlier load returned an entry that was too large for the window, wait
        # until there is room for it.
        if progress.next < log.offset:
            if not progress.fits(progress.next_entry_bytes, window):
                break
            progress.loading = True
            node.loads.append(LoadRequest(progress.id, progress.next, limit))
            break
        entries, size = log.batch(progress.next, limit)
        if not progress.fits(size, window):
            break
        _send(node, progress, entries[0].prev_crc, entries)
        progress.sent(entries[-1].index, size)
        sent = True

    # An append without entries carries the commit index. The follower can commit only as far as it has been
    # sent entries.
    if announces_commit and not sent and progress.commit_sent < min(log.commit, progress.next - 1):
        _send(node, progress, log.crc(progress.next - 1), ())


def _probe(node: Node, progress: Progress) -> None:
    """Send a single AppendRequest (a probe) to find out whether the follower's log matches before
    ``progress.next``.

    The logs usually do match, so the probe carries the entries from that index on if they are in memory.
    """
    log = node.log
    if log.term(progress.next - 1) is None:
        _need_snapshot(node, progress)
        return
    if not progress.probe_pending and log.offset <= progress.next <= log.last_index:
        entries, _ = log.batch(progress.next, node.config.append_bytes_max)
        _send(node, progress, entries[0].prev_crc, entries)
    else:
        _send(node, progress, log.crc(progress.next - 1), ())
    progress.paused = True


def _need_snapshot(node: Node, progress: Progress) -> None:
    progress.become_snapshot()
    node.snapshots.append(progress.id)


def _send(node: Node, progress: Progress, prev_crc: int, entries: tuple[Entry, ...]) -> None:
    log = node.log
    prev_index = progress.next - 1
    prev_term = log.term(prev_index)
    assert prev_term is not None, (prev_index, log)
    progress.commit_sent = min(log.commit, prev_index + len(entries))
    node.messages.append(
        AppendRequest(progress.id, node.id, node.term, prev_index, prev_term, prev_crc, log.commit, entries)
    )


def on_loaded(node: Node, to: int, entries: Sequence[Entry]) -> None:
    """Send follower ``to`` the entries that the host has loaded from storage for it."""
    progress = node.progress.get(to)
    if progress is None or not progress.loading:
        return
    progress.loading = False
    node.replication_due = True
    if not entries or progress.state is not REPLICATE or entries[0].index != progress.next:
        return  # The follower's progress has changed during the load.
    if node.log.term(entries[-1].index) != entries[-1].term:
        # The load started before this term, and the loaded entries have since been truncated from the log. By
        # the log matching property, it is enough to check the last one.
        return

    size = sum(len(entry.frame) for entry in entries)
    window = progress.window_bytes(node.config.inflight_messages_max, node.config.inflight_bytes_max)
    if progress.fits(size, window):
        _send(node, progress, entries[0].prev_crc, tuple(entries))
        progress.sent(entries[-1].index, size)
    else:
        progress.next_entry_bytes = size  # Storage reads at least one entry, even if it exceeds the window.


def on_load_failed(node: Node, to: int) -> None:
    """Handle a failure to load entries for follower ``to``: retry after its next heartbeat response."""
    progress = node.progress.get(to)
    if progress is not None and progress.loading:
        progress.become_probe()
        progress.paused = True


def on_snapshot_sent(node: Node, to: int, index: int) -> None:
    """Resume replication after follower ``to`` has installed a snapshot at ``index``.

    The leader probes first, because the log after the snapshot may differ by now.
    """
    progress = node.progress.get(to)
    if progress is not None and progress.state is SNAPSHOT:
        progress.become_probe()
        progress.next = max(progress.next, min(index, node.log.last_index) + 1)
        node.replication_due = True


def on_snapshot_failed(node: Node, to: int) -> None:
    """Handle a failure to send a snapshot to follower ``to``: probe again after its next response."""
    progress = node.progress.get(to)
    if progress is not None and progress.state is SNAPSHOT:
        progress.become_probe()
        progress.paused = True


# -- responses -----------------------------------------------------------------------------------------------


def handle_append_response(node: Node, message: AppendResponse) -> None:
    """Handle a follower's acknowledgement or rejection of an AppendRequest."""
    progress = node.progress.get(message.sender)
    if progress is None:
        return
    progress.heard_ms = node.now_ms

    if message.rejected:
        # Back up to the last index at which the logs can match. Up to the hinted index, the follower's terms
        # are at most ``hint_term``, so the logs differ wherever this leader has a higher term.
        match_hint = node.log.find_conflict_by_term(message.hint_index, message.hint_term)
        if progress.rejected(message.index, match_hint):
            node.replication_due = True
        return

    if message.index > node.log.last_index:
        raise AssertionError("a follower acknowledged an index beyond the end of the log", message, node.log)
    match_advanced = progress.acknowledged(message.index)
    if progress.state is PROBE:
        # A lower index would be a stale response, not the one to this probe.
        can_replicate = message.index == progress.match
    else:
        # A follower that was waiting for a snapshot can take entries again once its log reaches the start of
        # this one.
        can_replicate = progress.state is SNAPSHOT and message.index >= node.log.first_index - 1
    if can_replicate:
        progress.become_replicate()
    if can_replicate or progress.next <= node.log.last_index:
        node.replication_due = True

    if match_advanced:
        progress.acknowledged_ms = node.now_ms
        if node.transfer_to:
            transfer.continue_transfer(node, progress)
        if message.index > node.log.commit:
            advance_commit(node)


def handle_heartbeat_response(node: Node, message: HeartbeatResponse) -> None:
    """Handle a follower's response to a heartbeat, which may also reveal that an earlier message was lost."""
    progress = node.progress.get(message.sender)
    if progress is None:
        return
    progress.heard_ms = node.now_ms
    progress.unanswered_heartbeat_ms = 0
    if not progress.connected:
        progress.connected = True
        node.replication_due = True  # Send whatever became due while the follower was disconnected.
    heartbeats.on_response(node, progress, message.context)

    log = node.log
    if progress.state is PROBE:
        # The follower is responding, so allow another probe. If the last one is still unanswered
        # (``paused``), its entries may be in flight, and the next probe carries none.
        progress.probe_pending = progress.paused
        progress.paused = False
        node.replication_due = True
    elif progress.state is REPLICATE and progress.match < progress.next - 1:
        # Entries are in flight. If neither the follower's log nor its acknowledgements have advanced for a
        # whole heartbeat interval, send an empty append after them. A slow follower eventually acknowledges
        # it, and a follower that missed a message rejects it.
        if progress.next < log.first_index:
            # The entries that the follower needs next have been dropped from the log.
            node.replication_due = True
        elif (progress.match_at_last_heartbeat, progress.last_index_at_last_heartbeat) == (
            progress.match,
            message.last_index,
        ):
            _send(node, progress, log.crc(progress.next - 1), ())
        progress.match_at_last_heartbeat = progress.match
        progress.last_index_at_last_heartbeat = message.last_index
    elif progress.state is REPLICATE and message.amnesiac and progress.next >= log.first_index:
        # A follower that may have lost entries must receive the commit index in an AppendRequest before it
        # votes again.
        _send(node, progress, log.crc(progress.next - 1), ())


# -- connections and time ------------------------------------------------------------------------------------


def _restart_probing(node: Node, progress: Progress) -> None:
    progress.become_probe()
    if not progress.match and progress.next < node.log.offset:
        # Nothing is known about the follower's log, so probe at the end. A probe at the start would succeed,
        # and the leader would then resend its whole log from disk, or stall at entries that it cannot read.
        progress.next = node.log.last_index + 1


def peer_lost(node: Node, replica: int) -> None:
    """Handle a broken connection to a follower's broker. Messages in flight are assumed to be lost."""
    progress = node.progress.get(replica)
    if progress is not None:
        progress.connected = False
        progress.unanswered_heartbeat_ms = 0
        if progress.state is not SNAPSHOT:
            _restart_probing(node, progress)
        if node.transfer_to == replica:
            node.transfer_to = 0


def peer_restored(node: Node, replica: int, forgot: bool) -> None:
    """Probe a follower immediately after the connection to its broker is restored.

    ``forgot`` means that the follower has restarted and may have lost entries that it acknowledged.
    """
    progress = node.progress.get(replica)
    if progress is not None:
        if forgot:
            progress.match = 0
            # Drop the messages that were queued before the follower restarted. Their commit indexes may rely
            # on acknowledgements of entries that it has lost.
            node.messages = [message for message in node.messages if message.to != replica]
        progress.connected = True
        _restart_probing(node, progress)
        if forgot:
            progress.next = node.log.last_index + 1
        node.replication_due = True


def tick(node: Node, late_ms: int, heard_ms: Callable[[int], int], answered_ms: Callable[[int], int]) -> None:
    """Run the leader's timer: check the quorum, abort an overdue leadership transfer, and send heartbeats.

    A follower that has not responded in time still counts towards the quorum if its broker was heard from,
    because it may merely be slow.

    If the host's event loop stalled, responses were not read either, so the stall does not count as silence
    of the followers.
    """
    if late_ms > node.config.heartbeat_ms:
        for progress in node.progress.values():
            progress.heard_ms += late_ms

    if not heartbeats.has_quorum(node):
        for replica, progress in node.progress.items():
            progress.heard_ms = max(progress.heard_ms, heard_ms(replica))
        if not heartbeats.has_quorum(node):
            node.become_follower(node.term, 0)
            return

    transfer.abort_if_late(node, heard_ms, answered_ms)
    if not quiescence.quiesce_if_idle(node):
        next_ms = heartbeats.send_due(node, heard_ms, answered_ms)
        # Wake up in time to quiesce the group, if it stays idle until then.
        quiet_after_ms = node.config.quiet_after_ms
        if quiet_after_ms and node.idle_since_ms + quiet_after_ms > node.now_ms:
            next_ms = min(next_ms, node.idle_since_ms + quiet_after_ms)
        node.deadline_ms = next_ms


def step_down(node: Node) -> None:
    """Stop leading, in the same term, and tell the follower with the longest log to campaign at once."""
    transfer.hand_over_to_best_follower(node)
    node.become_follower(node.term, 0)
