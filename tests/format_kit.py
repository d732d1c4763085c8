"""Lists the stored structures and their fields, which tests compare with the documentation."""

import typing
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftlog.archive import cuts, log_salvage, point_settings
from raftlog.state import groups, metadata_commands, partition, transactions
from raftlog.state.command import CommandCodec
from raftlog.storage import identity, manifest, scrubber, snapshot_file, witnessed
from raftlog.storage.repair import missing_records
from raftlog.storage.segments import index

MACHINES: Final[dict[str, tuple[Any, CommandCodec[Any]]]] = {
    "Metadata": (metadata_commands, metadata_commands.CODEC),
    "Partitions": (partition, partition._codec),
    "Consumer groups": (groups, groups.CODEC),
    "Transactional ids": (transactions, transactions._codec),
}
"""Maps each section title to the state machine's command module and its codec."""
FILES: Final[dict[str, tuple[Any, type]]] = {
    "IDENTITY": (identity, identity.Identity),
    "MANIFEST": (manifest, manifest.Manifest),
    "MISSING": (missing_records, missing_records._Missing),
    "SCRUB": (scrubber, scrubber._Progress),
    "WITNESSED": (witnessed, witnessed.Witnessed),
    "`.snap`": (snapshot_file, snapshot_file.LogSnapshot),
    "`.idx`, first part": (index, index.SegmentSummary),
    "a cut": (cuts, cuts.Cut),
    "`points/policy`": (point_settings, point_settings.Policy),
    "the spare copy of the metadata": (log_salvage, log_salvage.SpareMetadata),
}


def fields(cls: type) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, type and default of each field."""
    if issubclass(cls, msgspec.Struct):
        for each in msgspec.structs.fields(cls):
            made = each.default_factory
            yield each.name, each.type, each.default if made is msgspec.NODEFAULT else made()
    else:  # a NamedTuple
        for name, kind in typing.get_type_hints(cls).items():
            yield name, kind, msgspec.NODEFAULT
