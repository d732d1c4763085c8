"""What a start says of a cluster."""

from __future__ import annotations

import msgspec

from raftlog.growing_struct import GrowingStruct


class Origin(GrowingStruct, frozen=True):
    """How a cluster was started, and where its data are."""

    how: str
    """"founded", "recovered", "restored", or "adopted" if its brokers ran already."""
    data_dir: str
    """The data directory as it was given to every node."""
    others: list[str] = msgspec.field(default_factory=list)
    """Directories with data of other clusters with the same name."""
    is_emptied: bool = False
    """Whether it was founded where an earlier cluster with the same name had its data, which are gone."""
    warnings: list[str] = msgspec.field(default_factory=list)
    """What its archive lacked, or why it runs without that."""
    share: tuple[int, int] | None = None
    """(nodes with brokers, all nodes), if raftlog has chosen among them."""

    _first_fields = 4

    def __str__(self) -> str:
        how = "runs already" if self.how == "adopted" else self.how
        said = f"{how}, with its data in {self.data_dir}"
        if self.share is not None:
            said += (
                f"; brokers run on {self.share[0]} of {self.share[1]} nodes, and more join when data or load "
                "ask for it (or say brokers=N)"
            )
        if self.how != "founded":
            return said
        if self.is_emptied:
            said += "; the data that an earlier cluster with that name had there are gone"
        if self.others:
            said += f"; another cluster with that name has its data in {', '.join(self.others)}"
        return said


Origin.__module__ = "raftlog.actors.metadata"  # where all releases find it when they unpickle one
