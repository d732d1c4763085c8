"""Reads the metadata logs of stopped brokers, to predict whether starting them can succeed.

Suppose that a cluster was bootstrapped with brokers 0, 1, 2 and 3, and that 2 and 3 were drained later:

- The disks of 0 and 1 can elect a leader.
- The disks of 1, 2 and 3 cannot, because 2 and 3 have left, and 1 needs the vote of 0.
- The disks of 2 and 3 cannot, because they were only two of four voters.

Membership changes over time, so neither the initial voters nor any single disk determines which brokers
count. This module applies Raft's rule: a candidate needs a majority of the voters that its own log names, and
no replica votes for a log that is older than its own (thesis sections 3.4 and 4.1). A disk with an old
configuration therefore cannot overrule a newer one, and a start that is rejected here would have waited
forever for votes. The only I/O in this module is reading the logs.
"""

import logging
from collections.abc import Callable, Collection, Mapping

import msgspec

from raftlog.broker.metadata.metadata_spec import metadata_spec
from raftlog.broker.replication.timelines import lacks_timeline_start
from raftlog.errors import DataDirError, IncompatibleVersion, RaftlogError
from raftlog.raft.confstack import ConfStack
from raftlog.raft.quorum import VoteResult, is_voter, vote_result, voter_ids
from raftlog.raft.types import ConfState
from raftlog.state.command import UnknownToRelease
from raftlog.state.metadata import MetadataState
from raftlog.storage.disk import Disk
from raftlog.storage.identity import Identity, find_identity
from raftlog.storage.offline import entries_above, read_offline
from raftlog.storage.recovery.replicas import RecoveredReplica
from raftlog.storage.witnessed import Witnessed, find_old_copies, load_witnessed

logger = logging.getLogger("raftlog.broker")


class MetadataLog(msgspec.Struct, frozen=True):
    """Summarises one broker's copy of the metadata group's log."""

    replica_id: int
    term: int = 0
    """The Raft term of the last entry in the log. The ``index`` field holds the index of the same entry."""
    index: int = 0
    conf: ConfState | None = None
    """The current Raft configuration, or None if the log cannot be read. A broker with an unreadable log
    repairs it from its peers after starting.
    """
    campaigns: bool = False
    """True if this replica may campaign to become leader."""
    votes: bool = True
    """False if this replica must hear from a leader before it may vote."""
    hosts: dict[int, int] = {}
    """Maps each replica id of the metadata group to the id of its broker."""
    left: tuple[int, ...] = ()
    """The ids of the brokers that were removed from the cluster."""
    archive: str = ""
    """The URL of the cluster's archive."""
    archive_flush_topics: tuple[str, ...] = ()
    """The names of the topics that have ``flush="archive"``."""
    is_amnesiac: bool = False
    """True if this replica may have lost entries that it had acknowledged."""
    synced_ends: dict[int, int] = {}
    """The index of the last entry of each replica on the same disk that cannot have lost an acknowledged
    entry, by replica id.
    """
    previous_archive: str = ""
    """The URL that the cluster had before ``archive``. It is empty if there was none, or if a snapshot has
    replaced the log entry of the move.
    """
    journal_end: int | None = None
    """The highest position up to which the disk's journal (WAL) can have been synced, if that is known."""
    witnessed: Witnessed = Witnessed()
    """How far the other brokers had synced their journals, as far as this disk knows."""

    @property
    def voters(self) -> list[int]:
        """The ids of the brokers that are voters in the metadata group."""
        conf = self.conf or ConfState()
        return sorted(self.hosts[member] for member in voter_ids(conf) if member in self.hosts)


async def read_metadata_log(disk: Disk) -> MetadataLog:
    """Read the metadata log of a stopped broker, without changing anything.

    Args:
        disk: A data directory that has been bootstrapped.

    Raises:
        DataDirError: The directory has no identity.
        DamagedData: The directory's identity file is corrupt.
        IncompatibleVersion: The log was written by a newer release.
    """
    identity = await find_identity(disk)
    assert identity is not None, "the directory must have been bootstrapped"

    try:
        await disk.lock()
        store = await read_offline(disk, metadata_only=True)
        replica = store.replicas.get(identity.metadata_replica)
        # The broker has run before, so it should have a replica. A result without ``conf`` stands for an
        # unreadable log.
        if replica is None and identity.incarnation:
            return MetadataLog(identity.metadata_replica)
        log = await _summarise_replica(disk, identity, replica)
        is_amnesiac = identity.metadata_replica in store.amnesiac
        return msgspec.structs.replace(
            log,
            is_amnesiac=is_amnesiac,
            synced_ends=store.synced_ends,
            journal_end=store.journal_end,
            witnessed=await load_witnessed(disk),
        )
    except IncompatibleVersion:
        raise
    except (RaftlogError, OSError) as error:
        logger.warning("the metadata of broker %d cannot be read yet: %s", identity.broker_id, error)
        return MetadataLog(identity.metadata_replica)


def check_no_old_copies(logs: Mapping[int, MetadataLog], data_dir: str) -> None:
    """Raise DataDirError if one broker's disk shows that another is an old copy, such as a disk snapshot.

    Such a copy and a broker that is behind could outvote the current disk, and lose acknowledged records.

    Args:
        logs: What was read from the disks of a stopped cluster, by broker id.
        data_dir: The cluster's data directory.
    """
    newest_log = newest(logs.values())
    removed = () if newest_log is None else newest_log.left
    disks = {broker_id: (log.witnessed, log.journal_end) for broker_id, log in logs.items()}
    folders = [f"broker-{broker_id}" for broker_id in find_old_copies(disks) if broker_id not in removed]
    if not folders:
        return

    problem = "writes that other brokers know were synced, so using it could lose acknowledged records"
    recover = "run `raftlog recover` with the folders of all brokers, including the old ones"
    if len(folders) == 1:
        raise DataDirError(
            f"the folder {folders[0]} in {data_dir} is probably an old snapshot or copy: it lacks {problem}",
            hint="move that folder away and start again, so that its data is copied from the other brokers; "
            f"if too few brokers would remain, {recover}",
        )
    raise DataDirError(
        f"the folders {', '.join(folders)} in {data_dir} are probably old snapshots or copies: each lacks "
        f"{problem}",
        hint=f"bring back the current folders, or if they are lost, {recover}",
    )


async def _summarise_replica(disk: Disk, identity: Identity, replica: RecoveredReplica | None) -> MetadataLog:
    """Summarise a stopped broker's replica of the metadata group: where its log ends, whether it may vote and
    campaign, and the cluster's settings after all of its entries.
    """
    replica_id = identity.metadata_replica
    # ``hosts`` maps each replica id of the metadata group to its broker. It begins with the initial members,
    # and the removed and current ones are added after the replay.
    hosts = {member: broker_id for broker_id, member in identity.metadata_voters}
    if replica is None:  # The broker has never run.
        conf = metadata_spec(identity.metadata_voters, replica_id).conf
        return MetadataLog(replica_id, conf=conf, campaigns=is_voter(conf, replica_id), hosts=hosts)

    image, previous_archive = await _read_image_and_previous_archive(disk, replica)

    # ``image.removed`` maps the id of each removed broker to the id of its replica (``member``).
    hosts |= {member: broker_id for broker_id, member in image.removed.items()}
    hosts |= {broker.metadata_replica: broker.broker_id for broker in image.brokers.values()}

    recovered = replica.recovered
    confs = ConfStack(recovered.confs)
    # After a forced recovery, a replica may not vote until it has received the recovery's first entry.
    may_vote = not lacks_timeline_start(recovered)
    possible_confs = confs.possible(min(recovered.hard_state.commit, recovered.last_index))
    last_term = recovered.prev_term
    if recovered.terms:
        _, last_term = recovered.terms[-1]
    # A removed broker has left only once its replica is out of the Raft configuration too.
    departed_brokers = tuple(
        broker_id for broker_id, member in image.removed.items() if member not in confs.current.members
    )

    return MetadataLog(
        replica_id,
        term=last_term,
        index=recovered.last_index,
        conf=confs.current,
        campaigns=may_vote and any(is_voter(conf, replica_id) for conf in possible_confs),
        votes=may_vote,
        hosts=hosts,
        left=departed_brokers,
        archive=image.archive,
        archive_flush_topics=image.archive_flush_topics(),
        previous_archive=previous_archive,
    )


async def _read_image_and_previous_archive(
    disk: Disk, replica: RecoveredReplica
) -> tuple[MetadataState, str]:
    """Replay the log, and return the metadata and the archive URL that the cluster had before the current
    one. That URL is empty if the log shows none.
    """
    archives = [""]

    def note_archive(state: MetadataState) -> None:
        if state.archive != archives[-1]:
            archives.append(state.archive)

    image = await read_image(disk, replica, before_entry=note_archive)
    note_archive(image)
    return image, archives[-2] if len(archives) > 1 else ""


async def read_image(
    disk: Disk, replica: RecoveredReplica, before_entry: Callable[[MetadataState], None] = lambda _: None
) -> MetadataState:
    """Return the metadata state after applying all entries of a log, committed or not.

    Args:
        before_entry: Called with the state before each entry is applied.

    Raises:
        DamagedData: The log is corrupt.
        IncompatibleVersion: The log was written by a newer release.
    """
    snapshot = replica.snapshot
    try:
        image = MetadataState() if snapshot is None else MetadataState.restore(snapshot.data)
        async for entry in entries_above(disk, replica, image.applied_index):
            before_entry(image)
            image.apply(entry)
    except UnknownToRelease as error:
        raise IncompatibleVersion(
            f"the cluster's data was written by a newer release of raftlog: {error}",
            hint="install that release again, because a cluster cannot be downgraded once its feature "
            "level has been raised",
        ) from error
    return image


def newest(logs: Collection[MetadataLog]) -> MetadataLog | None:
    """Return the most recent readable log, or None if no log is readable."""
    readable = [log for log in logs if log.conf is not None]
    return max(readable, key=lambda log: (log.term, log.index), default=None)


def can_elect(logs: Collection[MetadataLog]) -> bool:
    """Return whether the brokers with these logs can elect a leader of the metadata group.

    If no log is readable, return True and let the brokers find out when they start.
    """
    if newest(logs) is None:
        return True
    return any(log.campaigns and _is_elected(log, logs) for log in logs)


def _is_elected(candidate: MetadataLog, logs: Collection[MetadataLog]) -> bool:
    assert candidate.conf is not None, "only a replica with a readable log can campaign"
    last = candidate.term, candidate.index
    votes = {log.replica_id: log.votes and (log.term, log.index) <= last for log in logs}
    return vote_result(candidate.conf, votes) is VoteResult.WON
