"""The invariants of a node that hold between any two inputs. Tests check them after every step, but
production code does not.
"""

from raftlog.raft.node import NEVER, Node
from raftlog.raft.types import TERM_MAX, Role


def check_invariants(node: Node) -> None:
    """Assert every invariant of ``node``.

    Raises:
        AssertionError: An invariant does not hold.
    """
    log = node.log
    log.check()
    assert 0 <= node.term <= TERM_MAX
    assert log.last_term <= node.term, (log.last_term, node.term)
    assert node.durability.index <= log.persisting, (node.durability.index, log)
    assert node.durability.term <= node.term
    assert node.last_hard_state.term <= node.term
    assert node.confs.current_index <= log.last_index
    if node.quiet:
        assert node.leader, "a quiesced node must be the leader or have one"
        assert node.deadline_ms == NEVER
        assert node.log.commit == node.log.last_index
    if node.role is Role.LEADER:
        _check_invariants_of_leader(node)
    else:
        assert not node.progress
        assert node.leader != node.id
        assert node.deadline_ms < NEVER or node.quiet or not node.is_promotable
        assert node.matched_index <= log.last_index, (node.matched_index, log)
        assert node.acked_index <= node.matched_index
        assert node.acked_index <= node.durability.index, (node.acked_index, node.durability.index)
    # An *amnesiac* replica may have lost entries that it acknowledged, so it must not campaign. A replica *in
    # doubt* is a milder case of that: storage dropped an unreadable end of its log, which is a loss only if
    # that end had been synced. It may campaign, because the election then needs either enough voters with
    # complete logs to overlap every majority, or all voters (see ``amnesia``).
    assert not node.amnesiac or node.in_doubt or node.role in (Role.FOLLOWER, Role.LEARNER)
    if node.role in (Role.CANDIDATE, Role.LEADER):
        assert node.vote == node.id
    if node.role in (Role.CANDIDATE, Role.PRE_CANDIDATE):
        assert node.leader == 0


def _check_invariants_of_leader(node: Node) -> None:
    log = node.log
    assert node.leader == node.id
    assert node.durability.term == node.term, "a leader's own vote must be durable before it counts"
    assert log.term(max(node.term_start, log.first_index - 1)) == node.term
    assert node.progress.keys() == node.confs.current.members - {node.id}
    assert node.uncommitted_bytes == log.size_of(log.commit + 1, log.last_index + 1)
    for progress in node.progress.values():
        progress.check()
        assert progress.next <= log.last_index + 1, (progress, log)
