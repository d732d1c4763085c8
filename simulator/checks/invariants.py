"""Invariants that are checked after every event of a simulated cluster, from outside of the code under test.

After every callback of a broker, :class:`InvariantChecker` compares each replica with its last known state
and checks what changed; an event that changed nothing costs almost nothing. It keeps its own records of what
was written and synced, which votes were sent, and what was committed. It does not ask the code under test for
these, because that may be wrong.

=========================== ============================================================================
invariant                   how it is checked
=========================== ============================================================================
election safety             one leader per group and term (Raft, figure 3)
truncate on conflict        an entry is never replaced by the same one (Raft, figure 2, AppendEntries 3)
one vote per term           by the votes that were sent, across restarts
leader completeness         a new leader's log holds the highest entry committed in any earlier term
log matching                entries of equal index and term have equal checksums on every disk. Frames
                            are chained by their checksums, so the logs below are equal, too
state machine safety        one checksum per committed index, and one log end per applied index
durable before acknowledged a replica acknowledges only what its disk has synced, and an entry is
                            committed only when the disks of a majority have
commit rule                 a leader counts replicas only for entries of its own term (Raft, figure 8)
durability                  a restarted replica still has everything that was synced
amnesia                     a replica that lost acknowledged entries knows that it may have lost some
high watermark              commit and applied index never decrease while a replica runs; a new leader
                            serves only once it holds everything that was ever served
joint overlap               every quorum of a configuration meets every quorum of the next one in the
                            same log, which starts only after a quorum holds the previous one (thesis,
                            section 4.3)
retention                   the log start moves only as far as the topic's settings allow or a client
                            has asked for, and no replica drops a record above it
held before dropped         every record above the log start that a replica has dropped from its log is in
                            one of its volume files, which stay on its disk or in the archive for as long
                            as they are needed
expiry                      what is removed for its age is that old by the simulation's own time, without
                            the time in which no broker ran
bounds                      messages and bytes in flight to a follower, and uncommitted bytes of a leader
node                        ``RawNode.check_invariants``, at every change of role, term or configuration
ends of transactions        no partition holds a transaction open that its coordinator has completed
halted                      no replica stops because it cannot apply an entry or handle a message
calm                        before the first disk, network or process fault, no leader is replaced under any
                            load, unless it transfers leadership, its broker stops, or a later term had
                            already begun when it was elected
=========================== ============================================================================
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any, Final

from raftlog.archive.volumes import volume_name
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.config import TopicConfig
from raftlog.errors import RaftlogError
from raftlog.raft.progress import ProgressState
from raftlog.raft.types import (
    Append,
    AppendRequest,
    AppendResponse,
    ConfState,
    Message,
    Role,
    VoteRequest,
    VoteResponse,
)
from raftlog.record.frame import FrameKind
from raftlog.storage.replica_log import ConfirmInstall, ReplicaLog
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.volumes.replica_volumes import cover
from simulator.checks.bundles import files_of
from simulator.checks.expiry import Expiry
from simulator.checks.observed_state import (
    Event,
    Group,
    GroupKey,
    Member,
    View,
    Violation,
    Window,
    column,
    overlap,
)
from simulator.checks.ownership import Ownership
from simulator.checks.transaction_ends import TransactionEnds
from simulator.environment.disk import SimDisk
from simulator.environment.loop import START_TIME, SimLoop, SimNode

if TYPE_CHECKING:
    from raftlog.broker.broker import Broker
from raftlog.broker.replication.replica import Replica

_PROPOSED: Final = (FrameKind.BATCH, FrameKind.COMMAND)
"""The kinds of entries that are subject to a leader's limit on uncommitted bytes. Other kinds, such as
configuration changes, are always appended.
"""
EVENTS_MAX: Final = 400
"""The maximum number of recent events that are kept for the trace of a failed run."""


class InvariantChecker:
    """Checks the invariants of one cluster.

    Attributes:
        counts: elections, truncations and the like, for reports.
        events: the last events.
        calm: True while no leader may be replaced, because there has been no fault yet. The code that injects
            faults sets and clears this flag.
    """

    def __init__(self, loop: SimLoop) -> None:
        self.counts: Counter[str] = Counter()
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self.groups: dict[GroupKey, Group] = {}
        self.ownership = Ownership()
        self._ends = TransactionEnds()
        self._rested = 0.0
        """The total time during which no broker was running, in seconds."""
        self.expiry = Expiry(self._age, self.fail, self.counts)
        self.calm = False
        self._loop = loop
        self._rests_since = loop.time()
        self._brokers: dict[str, tuple[Broker, SimDisk]] = {}
        self._refusals: dict[int, int] = {}
        """For each broker, the value of ``disk.lost_syncs`` at its last start. A different value at the next
        start means that writes were lost in between.
        """
        self._views: dict[int, dict[int, View]] = {}
        self._votes: dict[tuple[int, int], int] = {}
        self._handed_over: set[tuple[int, int]] = set()
        """(replica, term) of candidates that the former leader asked to campaign."""
        self._last_vote: dict[int, tuple[int, int]] = {}
        self._windows: dict[tuple[int, int], Window] = {}
        self._broken: Violation | None = None
        loop.on_step = self._after_step

    # -- brokers come and go ---------------------------------------------------------------------------------

    def started(self, broker: Broker, disk: SimDisk) -> None:
        """Begin to observe a broker that has recovered its disk."""
        if not self._brokers:
            self._rested += self._loop.time() - self._rests_since
        self._brokers[f"broker-{broker.broker_id}"] = (broker, disk)
        self._views[broker.broker_id] = {}
        if disk.lost_syncs != self._refusals.get(broker.broker_id, 0):
            self._refusals[broker.broker_id] = disk.lost_syncs
            self._mark_amnesiac(broker.broker_id)
        # Observe the store only if the per-event checks are on. The observer reads ``_views``, which those
        # checks keep up to date.
        if self._loop.on_step is not None:
            _StoreObserver(self, broker, disk)

    def ends(self, broker_id: int) -> None:
        """Record that a broker's process is about to end, so that its groups may elect other leaders."""
        for view in self._views.get(broker_id, {}).values():
            term = max(view.group.leaders, default=0)
            if view.group.leaders.get(term) == view.member.replica_id:
                view.group.ended_term = term

    def ended(self, broker_id: int, *, power: bool = False) -> None:
        """Record that a broker's process has ended.

        Writes in flight may or may not have reached the disk. After a power cut (``power``), the same holds
        for writes that were not synced.
        """
        self.ends(broker_id)
        running = self._brokers.pop(f"broker-{broker_id}", None)
        if running is not None and not self._brokers:
            self._rests_since = self._loop.time()
        repair = None if running is None else getattr(running[0], "replica_repair", None)
        if repair is not None:  # A broker that died early in its startup has no ``replica_repair`` yet.
            self.counts["repairs"] += repair.completed
        for view in self._views.pop(broker_id, {}).values():
            view.member.unsynced.clear()
        if power:
            self._mark_amnesiac(broker_id)
        self.note(f"broker {broker_id} ended")

    def _mark_amnesiac(self, broker_id: int) -> None:
        """Record that the broker may have lost its unsynced writes to topics with ``flush=interval``."""
        for group in self.groups.values():
            for member in group.members.values():
                member.may_be_amnesiac |= member.flushes_by_interval and member.broker_id == broker_id

    def rots(self, broker_id: int) -> None:
        """Record that a fault has damaged the broker's last synced write. Its replicas are then allowed to
        lose that write, provided that they detect the loss.
        """
        for group in self.groups.values():
            for member in group.members.values():
                member.may_be_amnesiac |= member.broker_id == broker_id

    def distrust(self, broker_id: int) -> None:
        """Stop checking this broker's durability, because an injected fault may have destroyed synced
        data."""
        for group in self.groups.values():
            for member in group.members.values():
                if member.broker_id == broker_id:
                    member.trusted = False

    def _age(self) -> float:
        """Return the total time for which any broker has been running, in seconds. All ages are measured with
        this clock."""
        return self._loop.time() - self._rested

    def note(self, what: str, group: Group | None = None) -> None:
        """Add a line to the trace."""
        columns = {}
        for broker_id, views in self._views.items():
            for view in views.values():
                if group is not None and view.group is group:
                    columns[broker_id] = column(view)
        name = "" if group is None else group.name
        self.events.append(Event(self._loop.time() - START_TIME, what, name, columns))

    def view(self, broker_id: int, replica_id: int) -> View | None:
        """The last known state of a running broker's replica."""
        return self._views[broker_id].get(replica_id)

    def fail(self, violation: Violation) -> None:
        """Record a violation found during an event. It is raised after the event, where the code under test
        cannot catch it."""
        self._broken = self._broken or violation

    def marked(self, replica: Replica[Any]) -> None:
        """Record the creation time of the replica's new entries. This is called whenever the broker schedules
        the replica for processing.
        """
        view = self.view(replica.host.broker_id, replica.replica_id)
        if view is not None:
            self.expiry.proposed(view)

    # -- what leaves a replica -------------------------------------------------------------------------------

    def appended(self, view: View, disk: SimDisk, commit: int, append: Append) -> None:
        """Record entries that a replica passes to its disk. ``commit`` is the number of the disk commit that
        will write them."""
        member, group = view.member, view.group
        first, last = append.entries[0].index, append.entries[-1].index
        member.settle(disk)
        if first <= member.appended:
            self.counts["truncations"] += 1
            known = member.rows.get(first)
            if known is not None and known.crc == append.entries[0].crc:
                raise Violation(
                    f"truncate on conflict: {view.name} replaced entry {first} with an identical entry, and "
                    "dropped the entries after it"
                )
            member.cut(first - 1)
        member.appended = last
        for entry in append.entries:
            row = member.rows[entry.index] = group.record_entry(entry, self._age())
            if row.kind == FrameKind.CONF:
                self._configured(view, row.index, row.content)
        member.unsynced.append([commit, last])
        self._check_uncommitted(view, [entry.index for entry in append.entries if entry.kind in _PROPOSED])

    def _check_uncommitted(self, view: View, proposed: list[int]) -> None:
        """Check that a leader stays within its limit of uncommitted bytes. A single entry may exceed it."""
        core, member = view.replica.node, view.member
        if core.role is not Role.LEADER or not proposed:
            return
        rows = (member.rows.get(index) for index in range(core.commit + 1, proposed[-1] + 1))
        sizes = [row.size for row in rows if row is not None]
        limit = self._brokers[f"broker-{member.broker_id}"][0].config.uncommitted_bytes_max
        if len(sizes) > 1 and sum(sizes) > limit:
            raise Violation(f"bounds: {view.name} has {sum(sizes)} uncommitted bytes, the limit is {limit}")

    def _configured(self, view: View, index: int, conf: ConfState) -> None:
        """Check and record a configuration that takes effect in this replica's log."""
        group, confs = view.group, view.member.confs
        before_index, before = confs[-1]
        if index > group.inherited and not overlap(before, conf):
            raise Violation(
                f"joint overlap: {view.name} went from {before} to {conf} at index {index}, but their "
                "quorums do not overlap"
            )
        if view.replica.node.role is Role.LEADER:
            self._settle(group)
            if not group.has_quorum(before, before_index):
                raise Violation(
                    f"joint overlap: {view.name} began {conf} at index {index} before {before} at index "
                    f"{before_index} was committed"
                )
        confs.append((index, conf))

    def sent(self, broker: Broker, message: Message) -> None:
        """Check a message that a broker sends."""
        try:
            self._check_sent(broker, message)
        except Violation as violation:
            self.fail(violation)

    def _check_sent(self, broker: Broker, message: Message) -> None:
        if isinstance(message, AppendRequest):
            self._check_window(broker, message)
        elif isinstance(message, AppendResponse):
            if not message.rejected:
                view = self.view(broker.broker_id, message.sender)
                if view is not None:
                    self._check_acknowledgement(view, message.index)
        elif isinstance(message, VoteResponse):
            if message.granted and not message.pre:
                self._voted(message.sender, message.term, message.to)
        elif isinstance(message, VoteRequest) and not message.pre:
            self._voted(message.sender, message.term, message.sender)
            if message.transfer:
                self._handed_over.add((message.sender, message.term))

    def _voted(self, voter: int, term: int, candidate: int) -> None:
        before = self._votes.setdefault((voter, term), candidate)
        if before != candidate:
            raise Violation(
                f"one vote per term: replica {voter} voted for {before} and {candidate} in term {term}"
            )
        self._last_vote[voter] = max(self._last_vote.get(voter, (0, 0)), (term, candidate))

    def _check_acknowledgement(self, view: View, index: int) -> None:
        member = view.member
        _, disk = self._brokers[f"broker-{member.broker_id}"]
        member.settle(disk)
        if member.trusted and index > member.durable:
            raise Violation(
                f"durable before acknowledged: {view.name} acknowledged index {index}, but has synced only "
                f"up to {member.durable}"
            )

    def _check_window(self, broker: Broker, message: AppendRequest) -> None:
        replica = broker.replicas.by_id.get(message.sender)
        if replica is None or replica.node.role is not Role.LEADER:
            return
        progress = replica.node.progress.get(message.to)
        if progress is None:
            return
        window = self._windows.get((message.sender, message.to))
        if window is None or window.term != message.term:
            window = self._windows[message.sender, message.to] = Window(message.term)
        if progress.state is not ProgressState.REPLICATE:
            window.entries.clear()  # the connection broke, and what was in flight is lost
            return
        window.sent(message)
        messages, size = window.in_flight(progress.match, progress.next)
        config = broker.config
        # A single message is always allowed, however large its first entry is.
        if messages > config.inflight_messages_max or (messages > 1 and size > config.inflight_bytes_max):
            raise Violation(
                f"bounds: {replica.name} exceeds its in-flight limit, with {messages} messages and {size} "
                f"bytes to {progress}"
            )

    # -- after every event -----------------------------------------------------------------------------------

    def _after_step(self, node: SimNode) -> None:
        if self._broken is not None:
            raise self._broken
        found = self._brokers.get(node.name)
        if found is None:
            return
        broker = found[0]
        views = self._views[broker.broker_id]
        for replica in broker.replicas.by_id.values():
            view = views.get(replica.replica_id)
            if view is None:
                view = views[replica.replica_id] = self._first_seen(broker, replica)
            if replica.fault is not None:
                _check_fault(replica, replica.fault)
                continue
            if replica.is_marked:
                continue  # the broker will process the replica at the end of this iteration of the event loop
            # Bypass the properties for speed: this line runs a million times per minute.
            core = replica.node._node
            log = core.log
            state = (
                log.commit,
                log.applied,
                core.term,
                core.role,
                core.confs.current,
                replica.staged is None,
            )
            if state != view.state:
                view.state = state
                self._changed(view)

    def _first_seen(self, broker: Broker, replica: Replica[Any]) -> View:
        spec, core, log = replica.log.spec, replica.node, replica.log
        group = self.groups.get((spec.topic_id, spec.partition))
        if group is None:
            topic = None if spec.internal else broker.metadata.image.topic_by_id(spec.topic_id)
            policy = TopicConfig() if topic is None else TopicConfig.model_validate(topic.config)
            group = Group(f"{spec.topic}/{spec.partition}", spec.partition, spec.internal, policy)
            group.inherited = log.recovered.last_index
            self.groups[spec.topic_id, spec.partition] = group
        member = group.members.setdefault(spec.replica_id, Member(spec.replica_id, broker.broker_id))
        member.flushes_by_interval = spec.flush_interval_ms > 0
        self.counts["amnesias"] += log.amnesiac
        recovered = log.recovered.last_index
        view = View(replica, group, member, conf=core.conf, commit=core.commit, applied=core.applied)
        if member.trusted:
            self._check_recovered(view, recovered)
        if (
            group.crcs.get((recovered, _term(log, recovered)), log.recovered.last_crc)
            != log.recovered.last_crc
        ):
            raise Violation(
                f"log matching: {view.name} restarted with a different entry at index {recovered}"
            )
        self.check_start(view)
        member.durable = member.appended = recovered
        member.sync_floor = 0
        member.synced = deque([[self._brokers[f"broker-{broker.broker_id}"][1].commits, recovered]])
        member.may_be_amnesiac = False
        member.confs = list(log.recovered.confs)
        member.rows = {row.index: row for row in group.log_below(recovered, log.recovered.last_crc)}
        self._count_duplicates(replica)
        self.expiry.watch_compaction(replica, group)
        if recovered:
            self.note(f"replica {spec.replica_id} has restarted", group)
        return view

    def _check_recovered(self, view: View, recovered: int) -> None:
        core, member = view.replica.node, view.member
        if recovered < member.durable and not member.may_be_amnesiac:
            raise Violation(
                f"durability: {view.name} restarted with entries up to {recovered}, but had synced up to "
                f"{member.durable}"
            )
        if recovered < member.durable and not view.replica.log.amnesiac:
            raise Violation(
                f"amnesia: {view.name} lost entries without detecting it, so it could still vote and lead"
            )
        term, candidate = self._last_vote.get(member.replica_id, (0, 0))
        if core.term < term or (core.term == term and core.vote != candidate):
            raise Violation(
                f"one vote per term: {view.name} voted for {candidate} in term {term} and restarted in term "
                f"{core.term} with its vote for {core.vote or 'nobody'}"
            )

    def check_start(self, view: View) -> None:
        """Check that each record from the log start offset on is still in the replica's log or in one of its
        volumes (files of older records).

        A replica that was repaired from a peer's snapshot is exempt while it knows that its volumes are
        incomplete. So is a removed replica, because its log is emptied while a truncation may be in progress.
        """
        log, start = view.replica.log, view.group.starts[-1]
        if log.removed:
            return
        self._check_archived(view)
        if not cover(log.volumes.listed, start, log.start_offset) and not log.volumes.is_incomplete:
            raise Violation(
                f"held before dropped: {view.name} lacks records between {start}, where the log starts, and "
                f"{log.start_offset}: its volumes are {log.volumes.listed}"
            )

    def _check_archived(self, view: View, removed: str = "") -> None:
        """Check that the archive has the volumes that hold the records which the replica has dropped."""
        log, start = view.replica.log, view.group.starts[-1]
        archive = getattr(view.replica.host, "archive", None)
        if archive is None:
            return  # The broker is still starting, and has not opened its archive yet.
        for volume in files_of(view.replica, log.volumes.listed, start):
            is_needed = volume.end_offset > start and volume.base_offset < log.start_offset
            name = volume_name(log.spec.topic_id, log.spec.partition, volume)
            # A replica keeps its bundles on disk, so it can upload one that the store has lost even after it
            # has dropped the records. Only a broker's removal of the bundle is a fault.
            if volume.is_bundle and not removed.endswith(name):
                continue
            if volume.is_archived and is_needed and not archive.bucket.has(name):
                raise Violation(
                    f"held before dropped: {view.name} has dropped records from {volume.base_offset} on, and "
                    f"the archive lacks {name}"
                )

    def removed_from_archive(self, name: str) -> None:
        """Check that no replica still needs an object that was just removed from the archive."""
        if "/volumes/" not in name:
            return
        try:
            for views in self._views.values():
                for view in views.values():
                    if self._has_topic(view):
                        self._check_archived(view, name)
        except Violation as violation:
            self.fail(violation)

    def _has_topic(self, view: View) -> bool:
        """Return whether the replica's topic still exists in the metadata of every running broker."""
        images = [getattr(broker, "metadata", None) for broker, _ in self._brokers.values()]
        topic_id = view.replica.log.spec.topic_id
        return all(each is None or each.image.topic_by_id(topic_id) is not None for each in images)

    def _count_duplicates(self, replica: Replica[Any]) -> None:
        """Count the batches that a partition recognises as duplicates."""
        produce = getattr(replica, "produce", None)
        if produce is None:
            return

        def counted(*args: Any, **options: Any) -> None:
            last_index = replica.node.last_index
            produce(*args, **options)
            if replica.node.last_index == last_index:
                self.counts["duplicates recognised"] += 1

        setattr(replica, "produce", counted)  # noqa: B010 - mypy rejects assignment to a method

    def _changed(self, view: View) -> None:
        core, group = view.replica.node, view.group
        conf = view.conf
        if core.role is not view.role or core.term != view.term or core.conf is not conf:
            self._check_role(view)
        if core.commit != view.commit:
            self._check_commit(view, conf)
        if core.applied != view.applied:
            self._check_applied(view)
        serving = view.replica.staged is not None
        if serving and not view.serving:
            self._check_serving(view)
        if serving:
            group.served = max(group.served, _next_offset(view.replica))
        view.serving = serving

    def _check_role(self, view: View) -> None:
        core, group = view.replica.node, view.group
        if core.term < view.term:
            raise Violation(f"{view.name} went back from term {view.term} to {core.term}")
        try:
            core.check_invariants()
        except AssertionError as error:
            raise Violation(f"node: {view.name}: {error!r}") from error
        if core.role is Role.LEADER and (view.role is not Role.LEADER or core.term != view.term):
            self._check_election(view)
        if core.role is not view.role or core.term != view.term:
            view.role, view.term = core.role, core.term
            self.note(f"replica {core.id} is {core.role.value} in term {core.term}", group)
        view.conf = core.conf

    def _check_election(self, view: View) -> None:
        core, group = view.replica.node, view.group
        self.counts["elections"] += 1
        other = group.leaders.setdefault(core.term, core.id)
        if other != core.id:
            raise Violation(f"election safety: {other} and {core.id} lead {group.name} in term {core.term}")
        before = max((term for term in group.leaders if term != core.term), default=0)
        if self.calm and before > group.ended_term and (core.id, core.term) not in self._handed_over:
            raise Violation(
                f"calm: {view.name} replaced the leader in term {core.term}, although there was no fault"
            )
        views = (each for broker in self._views.values() for each in broker.values())
        # A rival that began its pre-vote before this election may already have a majority for the next term.
        if self.calm and any(
            each.group is group and each.term + (each.role is Role.PRE_CANDIDATE) > core.term
            for each in views
        ):
            self.counts["elected too late"] += 1
            group.ended_term = max(group.ended_term, core.term)
        wanted = group.committed.get(group.commit)
        if wanted is not None and core.term < wanted.term:
            # This leader was elected late, after others had been elected in later terms. It need not hold
            # what they committed (Raft, figure 3), because it cannot commit anything.
            return
        if group.commit > core.last_index:
            raise Violation(
                f"leader completeness: {view.name} leads in term {core.term} with entries up to "
                f"{core.last_index}, but the group has committed up to {group.commit}"
            )
        has = view.member.rows.get(group.commit)
        if has is not None and wanted is not None and has != wanted:
            raise Violation(
                f"leader completeness: {view.name} leads in term {core.term} with a different entry at "
                f"committed index {group.commit}"
            )

    def _check_commit(self, view: View, conf_before: ConfState) -> None:
        core, group, member = view.replica.node, view.group, view.member
        if core.commit < view.commit:
            raise Violation(
                f"high watermark: the commit index of {view.name} went back from {view.commit} to "
                f"{core.commit}"
            )
        for index in range(view.commit + 1, core.commit + 1):
            row = member.rows.get(index)
            if row is None:
                continue  # the replica received this entry as part of a snapshot
            known = group.committed.setdefault(index, row)
            if known != row:
                raise Violation(
                    f"state machine safety: {view.name} committed an entry of term {row.term} at index "
                    f"{index}, where a different entry of term {known.term} was already committed"
                )
        view.commit = core.commit
        if core.commit > group.commit:
            self._check_quorum(view, conf_before)
            self._committed(view)

    def _check_quorum(self, view: View, conf_before: ConfState) -> None:
        """Check that a majority has synced a newly committed entry. The configuration may have just changed,
        so accept a majority of either ``conf_before`` or the current one.
        """
        core, group = view.replica.node, view.group
        self._settle(group)
        if not (group.has_quorum(conf_before, core.commit) or group.has_quorum(core.conf, core.commit)):
            durable = {replica_id: member.durable for replica_id, member in group.members.items()}
            raise Violation(
                f"durable before acknowledged: {view.name} committed index {core.commit} in {core.conf}, but "
                f"the replicas have synced only up to {durable}"
            )

    def _settle(self, group: Group) -> None:
        for member in group.members.values():
            running = self._brokers.get(f"broker-{member.broker_id}")
            if running is not None:
                member.settle(running[1])

    def _committed(self, view: View) -> None:
        core, group = view.replica.node, view.group
        last = group.committed.get(core.commit)
        if core.role is Role.LEADER and last is not None and last.term != core.term:
            raise Violation(
                f"commit rule: {view.name} leads in term {core.term} and committed index {core.commit} of "
                f"term {last.term} by counting replicas"
            )
        for index in range(group.commit + 1, core.commit + 1):
            row = group.committed.get(index)
            if row is None:
                continue
            self.expiry.committed(group, row, view.replica.host.config)
            if row.kind == FrameKind.CONF and row.content.is_joint:
                self.counts["joint changes"] += 1
        group.commit = core.commit

    def _check_applied(self, view: View) -> None:
        core, group = view.replica.node, view.group
        if core.applied < view.applied or core.applied > core.commit:
            raise Violation(
                f"the applied index of {group.name} went from {view.applied} to {core.applied}, which is "
                "backwards or beyond the commit index"
            )
        view.applied = core.applied
        if isinstance(view.replica, GroupReplica):
            self.ownership.applied(view.replica)
        elif isinstance(view.replica, TransactionReplica | PartitionReplica):
            self._ends.applied(view.replica)
        end = (_log_start(view.replica), _next_offset(view.replica))
        known = group.ends.setdefault(core.applied, end)
        if known != end:
            raise Violation(
                f"state machine safety: {view.name} holds offsets [start, end) {end} at index "
                f"{core.applied}, but another replica held {known}"
            )
        if end[0] > group.starts[-1]:
            group.log_start_moved(end[0])
            self.counts["log starts moved"] += 1

    def _check_serving(self, view: View) -> None:
        core, group = view.replica.node, view.group
        # A leader that was paused may start to serve although a later term already has a leader.
        is_newest = core.term >= max(group.leaders)
        if is_newest and _next_offset(view.replica) < group.served:
            raise Violation(
                f"high watermark: replica {core.id} serves {group.name} up to offset "
                f"{_next_offset(view.replica)}, but offsets up to {group.served} were served before"
            )
        self.note(f"replica {core.id} serves in term {core.term}", group)


class _StoreObserver:
    """Reports a broker's writes to its storage to the invariant checker."""

    def __init__(self, watch: InvariantChecker, broker: Broker, disk: SimDisk) -> None:
        self._watch = watch
        self._broker = broker
        self._disk = disk
        store = broker.store
        self._append, self._install_snapshot, self._truncate = (
            store.append,
            store.install_snapshot,
            store.drop_prefix,
        )
        for name in ("append", "install_snapshot", "drop_prefix"):
            setattr(store, name, getattr(self, name))

    def _view(self, log: ReplicaLog) -> View | None:
        return self._watch.view(self._broker.broker_id, log.spec.replica_id)

    def append(self, log: ReplicaLog, append: Append, done: Any) -> None:
        view = self._view(log)
        if view is not None and append.entries:
            try:
                self._watch.appended(view, self._disk, self._broker.store.write_count + 1, append)
            except Violation as violation:
                self._watch.fail(violation)
        self._append(log, append, done)

    async def install_snapshot(self, log: ReplicaLog, snapshot: LogSnapshot, accept: ConfirmInstall) -> bool:
        """Install a snapshot and record it. The snapshot replaces the log, so all entries up to its index
        count as synced."""
        view = self._view(log)
        assert view is not None
        member = view.member

        def accepted() -> bool:
            wanted = accept()
            if wanted:
                member.unsynced.clear()
                member.cut(snapshot.index)
                member.rows.clear()
            return wanted

        replaced = await self._install_snapshot(log, snapshot, accepted)
        if replaced:
            member.durable = member.appended = snapshot.index
            member.confs = [(snapshot.index, snapshot.conf)]
            self._watch.counts["snapshot installs"] += 1
            self._watch.note(f"replica {member.replica_id} starts behind {snapshot.index}", view.group)
            self._check_start(view)
        return replaced

    async def drop_prefix(self, log: ReplicaLog, index: int) -> None:
        await self._truncate(log, index)
        view = self._view(log)
        if view is not None:
            self._check_start(view)

    def _check_start(self, view: View) -> None:
        try:
            self._watch.check_start(view)
        except Violation as violation:
            self._watch.fail(violation)


def _check_fault(replica: Replica[Any], fault: RaftlogError) -> None:
    """Check why a replica has stopped. A disk failure or a deletion is a valid reason, but an entry or a
    message that the replica cannot handle is not."""
    if "cannot apply" in str(fault) or "cannot take" in str(fault):
        raise Violation(f"halted: replica {replica.replica_id} on broker {replica.host.broker_id}: {fault}")


def _term(log: ReplicaLog, index: int) -> int:
    terms = [term for start, term in log.recovered.terms if start <= index]
    return terms[-1] if terms else 0


def _next_offset(replica: Replica[Any]) -> int:
    """Return the offset after the last committed record, or 0 if this Raft group stores no records."""
    return int(getattr(replica.machine, "next_offset", 0))


def _log_start(replica: Replica[Any]) -> int:
    return int(getattr(replica.machine, "log_start", 0))
