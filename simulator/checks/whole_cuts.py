"""Checks that each archive cut (cluster snapshot) contains a decided transaction either entirely or not at
all.

Each cut records how far every log had advanced. The logs of the running cluster therefore show what a restore
from that cut would find. The exception is Kafka clients that keep their epoch, because their records do not
identify the transaction. The check reports:

- a commit that is in the cut, while a record or committed offset of that transaction is not;
- a marker that is in the cut, while the coordinator's decision behind it is not.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftlog.archive.cuts import Group
from raftlog.broker.replication.replica import Replica
from raftlog.raft.types import Entry
from raftlog.record.batch import BatchHeader
from raftlog.record.control import decode_marker
from raftlog.record.frame import BATCH, COMMAND, FRAME_HEADER_BYTES
from raftlog.state import groups, transactions
from simulator.environment.sim_cluster import SimCluster

_READ_BYTES: Final = 1 << 20


class Event(NamedTuple):
    """A log entry that belongs to a transaction."""

    group: Group
    at: int
    """Index of the log entry."""
    is_end: bool
    """True if the entry ends a transaction (a marker or the coordinator's decision). False if it adds a
    record or an offset to one.
    """
    commit: bool = False


class Transactions:
    """All entries in a cluster's logs that belong to transactions."""

    def __init__(self) -> None:
        self.decisions: dict[tuple[int, int], Event] = {}
        """The coordinator's decision for each (producer id, epoch)."""
        self.events: dict[tuple[int, int], list[Event]] = defaultdict(list)
        self._classic: set[tuple[int, int]] = set()

    @classmethod
    async def read(cls, cluster: SimCluster) -> Transactions:
        """Read the logs of all leaders."""
        found = cls()
        for replica in _leaders(cluster):
            spec, log = replica.log.spec, replica.log
            index, end = log.first_index, replica.machine.applied_index
            while index <= end:
                for entry in await log.entries(index, end + 1, _READ_BYTES):
                    found._note((spec.topic_id, spec.partition), spec.topic, entry)
                    index = entry.index + 1
        return found

    def _note(self, group: Group, topic: str, entry: Entry) -> None:
        if entry.kind == BATCH:
            header = BatchHeader.parse(entry.frame, FRAME_HEADER_BYTES)
            if header.is_control:
                marker = decode_marker(entry.payload, header)
                end = Event(group, entry.index, True, marker.commit)
                self.events[marker.producer_id, marker.epoch].append(end)
            elif header.is_transactional:
                self.events[header.producer_id, header.producer_epoch].append(
                    Event(group, entry.index, False)
                )
        elif entry.kind == COMMAND and topic == "__transactions":
            command: Any = transactions.decode_command(entry.payload)
            ended = getattr(getattr(command, "transaction", None), "ended", None)
            if isinstance(command, transactions.PutNumberedTransaction) and ended is not None:
                self._classic.add(tuple(ended.identity))
            if ended is not None:
                decision = Event(group, entry.index, True, ended.commit)
                self.decisions.setdefault(tuple(ended.identity), decision)
        elif entry.kind == COMMAND and topic == "__groups":
            command = groups.CODEC.decode(entry.payload)
            if isinstance(command, groups.StageOffsets):
                self.events[command.producer_id, command.epoch].append(Event(group, entry.index, False))
            elif isinstance(command, groups.EndOffsets):
                end = Event(group, entry.index, True, command.commit)
                self.events[command.producer_id, command.epoch].append(end)

    def torn_in(self, ends: Mapping[Group, int]) -> str:
        """Describe a transaction that is only partly in an archive cut (cluster snapshot). Return "" if there
        is none.

        Args:
            ends: the index of each group's last log entry in the cut.
        """
        for identity, decision in self.decisions.items():
            if identity in self._classic:
                continue
            is_decided = decision.at <= ends.get(decision.group, 0)
            for event in self.events[identity]:
                is_there = event.at <= ends.get(event.group, 0)
                if not event.is_end and is_decided and decision.commit and not is_there:
                    return f"the cut has the commit of {identity}, but not {event}"
                if event.is_end and event.commit and is_there and not is_decided:
                    return f"the cut has the marker {event} of {identity}, but not the coordinator's decision"
        return ""


def _leaders(cluster: SimCluster) -> Iterator[Replica[Any]]:
    for broker in cluster.brokers.values():
        for replica in broker.replicas:
            if replica.staged is not None and replica.log.spec.topic != "__metadata":
                yield replica
