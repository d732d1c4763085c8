"""The follower's side of replication: accepts or rejects entries, and acknowledges those that are durable.

Acknowledging an index means: *my log is durable up to this index, and matches the log of this term's leader.*
The acknowledged index is therefore the lower of two positions. ``matched_index``, up to which the log is
known to match this leader's, starts at 0 in each term. ``durability.index``, up to which the log is synced,
decreases when the log is truncated. The response to an append often has to wait for the disk, and one
response may cover several appends.
"""

from raftlog.raft import amnesia, quiescence
from raftlog.raft.log import UNKNOWN_CRC, LogDiverged
from raftlog.raft.node import Node
from raftlog.raft.types import (
    AppendRequest,
    AppendResponse,
    Entry,
    Heartbeat,
    HeartbeatResponse,
    Role,
    Snapshot,
)
from raftlog.util.ensure import ensure


def handle_append(node: Node, message: AppendRequest) -> None:
    """Handle an AppendEntries request (Raft figure 2) from the leader of this term."""
    node.heard_leader(message.sender)
    log = node.log
    prev_index = message.prev_index
    prev_term = message.prev_term
    prev_crc = message.prev_crc
    entries = message.entries
    last = prev_index + len(entries)

    if prev_index < log.commit:
        # The message starts below this follower's commit index. Every leader has all committed entries
        # (leader completeness), and their terms may have been dropped locally, so skip them, and continue as
        # if the message started at the commit index. It may also end before that index.
        distance_to_commit = log.commit - prev_index
        committed_in_message = min(distance_to_commit, len(entries))
        # A leader that lost entries in a power failure may lack committed ones after all. Compare the last
        # skipped entry, if its term is still known here. For the same reason, the follower later acknowledges
        # only ``last``, the end of this message, even if its own commit index is higher.
        last_committed_term = entries[committed_in_message - 1].term if committed_in_message else prev_term
        if log.term(prev_index + committed_in_message) not in (None, last_committed_term):
            raise LogDiverged(
                f"the Raft logs have diverged: entry {prev_index + committed_in_message} is committed here, "
                f"but leader {message.sender} has a different entry at that index"
            )
        prev_crc = entries[distance_to_commit - 1].crc if len(entries) >= distance_to_commit else UNKNOWN_CRC
        entries = entries[distance_to_commit:]
        prev_index = log.commit
    elif log.term(prev_index) != prev_term:
        _reject(node, message)
        return

    # Each entry's checksum is chained to its predecessor's, so equal terms must come with equal checksums. A
    # checksum is unknown if its entry is not in memory.
    if prev_crc != UNKNOWN_CRC:
        own_crc = log.crc(prev_index)
        if own_crc not in (UNKNOWN_CRC, prev_crc):
            raise LogDiverged(
                f"the Raft logs have diverged: entry {prev_index} of term {prev_term} has crc {own_crc:08x} "
                f"on this replica, but {prev_crc:08x} on leader {message.sender}"
            )

    if entries:
        _merge(node, entries)
    if last > node.matched_index:
        node.matched_index = last

    commit = min(message.commit, last)
    commit_advanced = commit > log.commit
    if commit_advanced:
        log.commit = commit

    # Skip the response if the message only advances the commit index over entries that this follower has
    # already acknowledged.
    if message.entries or not commit_advanced or last > node.acked_index:
        node.ack_due_index = last
    # ``ack_due_index`` is the index for which the leader awaits a response, or -1. If it is not durable yet,
    # the response follows the sync.
    if node.ack_due_index >= 0 and node.ack_due_index <= node.durability.index:
        acknowledge(node)
    # A replica that may have lost entries learns from the commit index how far it has to catch up before it
    # may vote again.
    if node.amnesiac:
        amnesia.on_leader_commit(node, message.commit)


def _merge(node: Node, entries: tuple[Entry, ...]) -> None:
    """Append the entries that are new. If an existing entry conflicts with the leader's, truncate the log
    there first.
    """
    log = node.log
    first_new = 0
    # Skip the entries that the log already has. If that is all of them, there is nothing to do.
    if entries[0].index <= log.last_index:
        for entry in entries:
            if log.term(entry.index) != entry.term:
                break
            own_crc = log.crc(entry.index)
            if own_crc not in (UNKNOWN_CRC, entry.crc):
                raise LogDiverged(
                    f"the Raft logs have diverged: entry {entry.index} of term {entry.term} has crc "
                    f"{own_crc:08x} on this replica, but {entry.crc:08x} on leader {node.leader}"
                )
            first_new += 1
        else:
            return
        entries = entries[first_new:]
        # Truncate only on a conflict. A shorter message that matches the log may simply be older, and
        # truncating after it would remove acknowledged entries.
        # ``truncate`` and ``append`` return whether they have changed the group's configuration.
        if entries[0].index <= log.last_index and node.truncate(entries[0].index):
            _configuration_changed(node)

    if node.append(entries):
        _configuration_changed(node)
    node.log_time.on_entry_received(entries[-1].leader_time_ms, node.now_ms)


def _configuration_changed(node: Node) -> None:
    learner = node.id in node.confs.current.learners
    node.role = Role.LEARNER if learner else Role.FOLLOWER


def _reject(node: Node, message: AppendRequest) -> None:
    """Reject an append, with a hint at where the logs may match.

    The hint is the last index whose term is not above the message's ``prev_term``.
    """
    hint = node.log.find_conflict_by_term(message.prev_index, message.prev_term)
    rejection = AppendResponse(
        message.sender,
        node.id,
        node.term,
        index=message.prev_index,
        rejected=True,
        hint_index=hint,
        hint_term=node.log.term(hint) or 0,
    )
    node.messages.append(rejection)


def acknowledge(node: Node) -> None:
    """Tell the leader up to which index this log matches and is durable.

    The acknowledgement is sent only if that index has advanced or a response is due.

    This function is called after each sync, when even a partial acknowledgement is useful. It is also called
    on receiving an AppendRequest, but only if all its entries are already durable. The first response to a
    leader's probe therefore covers all entries of the probe.
    """
    durability = node.durability
    if not node.leader or durability.term != node.term:
        return
    index = min(node.matched_index, durability.index)
    wanted = 0 <= node.ack_due_index <= index
    if index > node.acked_index or wanted:
        node.messages.append(AppendResponse(node.leader, node.id, node.term, index))
        node.acked_index = index
        if wanted:
            node.ack_due_index = -1


def restore(node: Node, snapshot: Snapshot, leader_time_ms: int) -> bool:
    """Install a snapshot that the host has stored durably (Raft section 7). See RawNode.restore."""
    ensure(
        node.role is not Role.LEADER,
        "a leader must not restore a snapshot, because it has all committed entries",
    )
    log = node.log
    index = snapshot.index
    replaces_log = index > log.commit and log.term(index) != snapshot.term
    if replaces_log:
        log.restore(index, snapshot.term, snapshot.crc, leader_time_ms)
        node.log_time.on_entry_received(log.last_leader_time_ms, node.now_ms)
        node.confs.restore(index, snapshot.conf)
        node.durability.reset(index)
        _configuration_changed(node)
    elif index > log.commit:
        log.commit = index  # The log already has the entry, and everything in a snapshot is committed.

    # Every leader has the committed entries, so the logs match up to the commit index.
    node.matched_index = max(node.matched_index, log.commit)
    node.ack_due_index = log.commit
    acknowledge(node)
    return replaces_log


def handle_heartbeat(node: Node, message: Heartbeat) -> None:
    """Handle a heartbeat. Its commit index is never above what this follower acknowledged to the leader."""
    node.heard_leader(message.sender)
    log = node.log
    # Acknowledged entries are still in the log unless the disk lost them. In that case, appends must first
    # establish how far the logs match.
    if log.commit < message.commit <= log.last_index:
        log.commit = message.commit
    if not quiescence.quiesce_with_leader(node, message):
        node.messages.append(
            HeartbeatResponse(
                message.sender, node.id, node.term, message.context, log.last_index, node.amnesiac
            )
        )
