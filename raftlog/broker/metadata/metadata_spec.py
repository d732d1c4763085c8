"""Describes a replica of the metadata group to the storage, for code that reads or restores it offline
too.
"""

from collections.abc import Sequence

from raftlog.broker.metadata.internal_topics import METADATA_TOPIC
from raftlog.broker.metadata.voters import METADATA_VOTERS_MAX
from raftlog.raft.types import ConfState
from raftlog.state.metadata import METADATA_TOPIC_ID
from raftlog.storage.config import ReplicaSpec


def metadata_spec(members: Sequence[tuple[int, int]], own: int) -> ReplicaSpec:
    """Return the specification of one broker's replica of the metadata group.

    Args:
        members: The (broker id, replica id) pairs of the brokers that bootstrapped the cluster. The first
            five are voters.
        own: The id of this broker's replica. A broker that was added later is not in ``members``, so its
            replica is not part of the Raft configuration yet.
    """
    voters = tuple(replica_id for _, replica_id in members[:METADATA_VOTERS_MAX])
    learners = tuple(replica_id for _, replica_id in members[METADATA_VOTERS_MAX:])
    return ReplicaSpec(
        replica_id=own,
        topic=METADATA_TOPIC,
        topic_id=METADATA_TOPIC_ID,
        partition=0,
        conf=ConfState(voters=voters, learners=learners),
        segment_bytes=16 << 20,
        internal=True,
    )
