"""Planted bugs in permission checks. See ``catalogue``."""

from typing import Final

from simulator.planted.mutation import Mutation


def _planted(name: str, module: str, old: str, new: str) -> Mutation:
    return Mutation(name, module, old, new, ("kill",), {"is_restricted": True, "values": 60})


PERMISSIONS: Final = (
    _planted(
        "users may delete any topic",
        "raftlog.broker.requests.permissions",
        "rpc_metadata.DeleteTopicRequest: Needs(topic(DELETE)),",
        "rpc_metadata.DeleteTopicRequest: Needs(),",
    ),
    _planted(
        "users may write to every partition",
        "raftlog.broker.requests.permissions",
        "rpc_records.ProduceRequest: PerPartition(WRITE),",
        "rpc_records.ProduceRequest: Needs(),",
    ),
    _planted(
        "batches without an acknowledgement need no permission",
        "raftlog.broker.requests.dispatcher",
        "find = partial(self._find_permitted, connection, Operation.WRITE)",
        "pass",
    ),
    _planted(
        "lists show the groups of others",
        "raftlog.broker.requests.permissions",
        "            if user.allows(DESCRIBE, Resource.GROUP, row.group_id)\n"
        "        ]\n    )\n\n\ndef _filter_group(",
        "        ]\n    )\n\n\ndef _filter_group(",
    ),
    Mutation(
        "users are served before a broker knows the newest ACLs",
        "raftlog.broker.metadata.access",
        "if not self.is_current:",
        "if False:",
        ("blackout",),
        {
            "is_restricted": True,
            "topic": {"segment_bytes": 64 << 10},
            "pipeline": None,
            "compacted": None,
            "liveness": False,
        },
    ),
)
