"""The options for starting a cluster, which :func:`raftlog.start` passes to the metadata actor."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

import msgspec

from raftlog.util.units import seconds_of

if TYPE_CHECKING:
    from raftlog.config import BrokerConfig


class StartOptions(msgspec.Struct, frozen=True):
    """The arguments of :func:`raftlog.start`. See that function for their meaning."""

    name: str = "default"
    brokers: int | None = None
    data_dir: str | Path | None = None
    ephemeral: bool = False
    brokers_per_node: int = 1
    replace_after: float = 30.0
    config: Mapping[str, Any] | BrokerConfig | None = None
    new: bool = False
    kafka_port: int | None = None
    tls: Literal["auto"] | None = None
    archive: str | None = None
    take_over: bool = False
    cut: int | None = None
    move_archive: str | None = None
    recover_only: bool = False
    options_file: str | Path | None = None
    label_selector: Mapping[str, str] | None = None
    broker_cpus: float = 0
    broker_memory: int | str = 0
    upgrade: bool = False
    explicit: frozenset[str] = frozenset()
    """The names of options that override the options file even if they have their default value."""
    restores: bool = False
    """True only for ``raftlog archive restore --yes``, which may restore a cluster that is still waiting for
    its disks.
    """

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> Self:
        """Build the options from the arguments of ``raftlog.start`` or ``raftlog.aio.start``, by name."""
        replace_after = seconds_of(arguments["replace_after"], "replace_after")
        return cls(**{**arguments, "replace_after": replace_after})

    def is_set(self, name: str) -> bool:
        """Return whether the caller has chosen a value for this option."""
        return name in self.explicit or getattr(self, name) != getattr(StartOptions(), name)
