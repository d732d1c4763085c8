"""The report that ``raftlog.start`` gives of how a cluster was started."""

import msgspec


class Origin(msgspec.Struct, frozen=True):
    """Describes how a cluster was started, and where its data is."""

    how: str
    """One of "founded" (bootstrapped), "recovered" (from its disks), "restored" (from the archive),
    "upgraded" (from the disks of an earlier major version), or "adopted" (its brokers were already running).
    """
    data_dir: str
    """The data directory as it was passed to every node, before variables are expanded."""
    others: list[str] = msgspec.field(default_factory=list)
    """The directories that hold data of other clusters with the same name."""
    is_emptied: bool = False
    """True if an earlier cluster with the same name used this data directory.

    If a new cluster was nevertheless bootstrapped there, the earlier cluster's data is gone.
    """
    warnings: list[str] = msgspec.field(default_factory=list)
    """Warnings about data that was missing from the archive, or about why the cluster runs without its
    archive.
    """
    share: tuple[int, int] | None = None
    """The pair (nodes that run brokers, all nodes), if raftlog uses only some nodes of a large Ray cluster.
    Otherwise None.
    """
    kept_options: list[str] = msgspec.field(default_factory=list)
    """The options that were kept from the previous start, each as ``name=value``."""

    @property
    def in_words(self) -> str:
        """The value of ``how`` as messages show it. The value itself is also a field of a log event."""
        return {"founded": "newly created", "adopted": "already running"}.get(self.how, self.how)

    def __str__(self) -> str:
        text = f"{self.in_words}, with its data in {self.data_dir}"
        if self.share is not None:
            text += (
                f"; brokers run on {self.share[0]} of {self.share[1]} nodes, and more join when the data "
                "or load requires it (or set brokers=N)"
            )
        if self.kept_options:
            text += f"; kept from its previous start: {', '.join(self.kept_options)}"
        if self.how == "upgraded":
            text += "; any deployments are held until you resume them"
        if self.how != "founded":
            return text
        if self.is_emptied:
            text += "; an earlier cluster with that name used this directory, but its data is gone"
        if self.others:
            text += f"; another cluster with that name has its data in {', '.join(self.others)}"
        return text
