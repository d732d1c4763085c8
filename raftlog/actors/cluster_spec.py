"""The arguments of a start. Every program that starts a cluster imports this, so it must not import the
broker.
"""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftlog.actors.nodes.data_dirs import resolve_data_dir
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError

_LASTING_FIELDS: Final = {
    "brokers": "brokers",
    "brokers_per_node": "brokers_per_node",
    "label_selector": "label_selector",
    "broker_cpus": "broker_cpus",
    "broker_memory": "broker_memory",
    "replace_after": "replace_after_s",
}
"""The field of ``ClusterSpec`` for each option that lasts beyond a start, other than the broker settings."""


class ClusterSpec(msgspec.Struct, frozen=True):
    """The arguments of ``raftlog.start``, in the form in which they are sent to the metadata actor.

    Args:
        name: The name of the cluster.
        brokers: The number of brokers. If None, the number follows the nodes, the data and the load as they
            change.
        data_dir: The cluster's data directory on every node. Each node expands ``~`` and ``$VARIABLES``
            itself.
        ephemeral: True if the data is deleted when the cluster stops.
        config: The brokers' settings.
        host: The address to which brokers bind, or None to use the address of their node.
        brokers_per_node: The number of brokers on each node. More than one is useful on nodes with many
            cores.
        replace_after_s: How long a broker may be unreachable before it is replaced.
        is_usual: True if ``data_dir`` is the default directory. A cluster that has run before then resumes in
            the directory that it last used.
        new_id: The id with which to bootstrap a new cluster, or "" to recover an existing cluster if its data
            is found.
        take_over: Restore from the archive even if the cluster that last used it has not recorded a shutdown.
        cut: The number of the archive cut (cluster snapshot) to restore, or None for the newest one.
        moves_archive: Switch to the archive in ``config``, regardless of which archive the cluster had
            before.
        asked_by: A random id that identifies this call of ``raftlog.start``.
        recover_only: Never bootstrap or restore the cluster.
        is_automatic: No user is waiting for this start. It keeps trying until the nodes have joined, and does
            not start a cluster that was shut down on purpose.
        label_selector: The Ray label selector for the brokers' nodes.
        broker_cpus: The number of CPUs to reserve for each broker.
        broker_memory: The bytes of memory to reserve for each broker.
        overrides_brokers: Start brokers with ``config`` even if the running ones have other settings. A
            rolling restart sets this.
        restores: The user has confirmed with ``raftlog archive restore --yes`` that the disks are lost or,
            if ``cut`` is set, that they are to be set aside.
        upgrade: The user has asked to upgrade data that an earlier major version has written.
        keeps_previous: Keep the options of the cluster's previous start that this one does not choose. That
            is so unless an options file lists all of them.
        explicit: The options that the user has chosen, even if they have their default value.
    """

    name: str
    brokers: int | None
    data_dir: str
    ephemeral: bool = False
    config: dict[str, object] = msgspec.field(default_factory=dict)
    host: str | None = None
    brokers_per_node: int = 1
    replace_after_s: float = 30.0
    is_usual: bool = False
    new_id: str = ""
    asked_by: str = ""
    take_over: bool = False
    cut: int | None = None
    moves_archive: bool = False
    recover_only: bool = False
    is_automatic: bool = False
    label_selector: dict[str, str] = msgspec.field(default_factory=dict)
    broker_cpus: float = 0
    broker_memory: int = 0
    overrides_brokers: bool = False
    restores: bool = False
    upgrade: bool = False
    keeps_previous: bool = False
    explicit: frozenset[str] = frozenset()

    @property
    def accepts_lost_disks(self) -> bool:
        """Whether the user has asked for a new or restored cluster, and so accepts that the data on the old
        disks is ignored.
        """
        return bool(self.new_id or self.restores)

    @property
    def replaces_disks(self) -> bool:
        """Whether the user has asked to go back to a restore point, even if the disks are intact."""
        return self.restores and self.cut is not None

    def without_one_time_options(self) -> ClusterSpec:
        """Return a copy for automatic restarts, without one-time options such as ``take_over``.

        ``new_id`` is kept. An automatic restart never bootstraps a cluster, and uses the id only to check
        that it has found the right one.
        """
        return msgspec.structs.replace(
            self, take_over=False, cut=None, moves_archive=False, restores=False, upgrade=False
        )

    def differing_settings(self, running: ClusterSpec, default_dir: str) -> dict[str, object]:
        """Return the requested settings that conflict with the running cluster, each with its running value.

        Settings that this spec leaves at their defaults never count as conflicts.

        Args:
            running: The spec of the running cluster.
            default_dir: The default data directory.
        """
        default = ClusterSpec(self.name, None, default_dir).all_settings()
        running_settings = running.all_settings()
        return {
            name: running_settings[name]
            for name, value in self.all_settings().items()
            if value not in (default[name], running_settings[name])
        }

    def all_settings(self) -> dict[str, object]:
        """Return the value of every option and broker setting that lasts beyond the start."""
        options = {name: getattr(self, field) for name, field in _LASTING_FIELDS.items()}
        options["ephemeral"] = self.ephemeral
        options["data_dir"] = str(resolve_data_dir(self.data_dir))
        return options | BrokerConfig.model_validate(self.config).comparable()

    def lasting_options(self) -> dict[str, object]:
        """Return the options and broker settings that differ from their defaults, for the next start.

        The data directory and the archive are left out, because a cluster remembers them by itself.
        """
        default = ClusterSpec(self.name, None, self.data_dir, self.ephemeral).all_settings()
        return {
            name: value
            for name, value in self.all_settings().items()
            if value != default[name] and name != "archive"
        }

    def given_options(self) -> set[str]:
        """Return the names of the options and broker settings that the user has chosen."""
        return self.lasting_options().keys() | self.config.keys() | (self.explicit & _LASTING_FIELDS.keys())

    def options_to_keep(self, previous: Mapping[str, Any]) -> dict[str, Any]:
        """Return those of the previous start's ``lasting_options`` that this start keeps."""
        if not self.keeps_previous:
            return {}
        # An earlier release may have had settings that no longer exist.
        existing = _LASTING_FIELDS.keys() | BrokerConfig.model_fields.keys()
        kept = existing - self.given_options()
        return {name: value for name, value in previous.items() if name in kept}

    def with_options(self, options: Mapping[str, Any]) -> ClusterSpec:
        """Return a copy with these options and broker settings of a previous start.

        Raises:
            ConfigError: The settings contradict those of this start.
        """
        fields = {_LASTING_FIELDS[name]: value for name, value in options.items() if name in _LASTING_FIELDS}
        config = self.config | {name: value for name, value in options.items() if name not in _LASTING_FIELDS}
        try:
            BrokerConfig.model_validate(config)
        except ConfigError as error:
            raise ConfigError(
                f"cannot keep the settings of the previous start: {error.message}",
                hint="pass an options file, which replaces all of them",
            ) from None
        return msgspec.structs.replace(self, config=config, **fields)
