"""Console actions that create, change and delete topics."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from raftlog.api.extension import LOOKUP_TIMEOUT_S, cluster_of, find_hazard
from raftlog.config import TopicConfig
from raftlog.console.actions.action import Action, Plan, format_count
from raftlog.console.listing import parse_number
from raftlog.errors import ConfigError, RaftlogError, TopicExists, UnknownTopic
from raftlog.record.retention_changes import deleting_settings
from raftlog.util.commands import Option
from raftlog.util.names import validate_topic_name
from raftlog.util.units import format_setting

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import TopicDescription
    from raftlog.console.site import Site


class _TopicForm(Action, frozen=True):
    """The form fields shared by the actions that create and alter a topic.

    An empty field means the default for a new topic, and no change for an existing one.
    """

    topic: str
    partitions: str = ""
    replicas: str = ""
    settings: dict[str, str] = msgspec.field(default_factory=dict)
    """Topic settings by name. An empty value selects the setting's default."""

    @property
    def partition_count(self) -> int | None:
        return parse_number(self.partitions, "partitions", 1, 2**31 - 1) if self.partitions.strip() else None

    @property
    def replication_factor(self) -> int | str | None:
        if self.replicas.strip() in ("", "auto"):
            return self.replicas.strip() or None
        return parse_number(self.replicas, "replicas", 1, 2**15 - 1)

    @property
    def explicit_settings(self) -> dict[str, str]:
        return {name: value.strip() for name, value in self.settings.items() if value.strip()}

    def options(self) -> list[Option]:
        """Return the fields as options for ``raftlog topics create`` and ``raftlog topics alter``."""
        return [
            ("--partitions", self.partition_count),
            ("--replication-factor", self.replication_factor),
            *(("--config", f"{name}={value}") for name, value in self.explicit_settings.items()),
        ]


class CreateTopic(_TopicForm, frozen=True):
    """Creates a topic, like ``raftlog topics create``."""

    async def plan(self, site: Site) -> Plan:
        validate_topic_name(self.topic)
        doubt = TopicConfig.model_validate(self.explicit_settings).doubt
        if self.topic in (await site.latest_sample()).topics:
            # The topic may have been deleted since the console last polled the cluster.
            with contextlib.suppress(UnknownTopic):
                await site.log.describe_topic(self.topic)
                raise TopicExists(f"topic {self.topic!r} already exists")
        command = site.shell.command("raftlog topics create", [self.topic], self.options())
        return Plan(command, warnings=[doubt] if doubt else [])

    async def run(self, site: Site) -> str:
        await site.log.create_topic(
            self.topic, self.partition_count or 1, self.replication_factor or "auto", self.explicit_settings
        )
        return f"Topic {self.topic} was created."


class AlterTopic(_TopicForm, frozen=True):
    """Changes a topic's settings, partition count or replication factor, like ``raftlog topics alter``."""

    force: bool = False
    """Whether to add partitions even if that makes results wrong."""
    without_point: bool = False
    """Whether the user has agreed to continue although no restore point can be taken."""

    async def plan(self, site: Site) -> Plan:
        """Check the changes, and return their preview: the equivalent shell command, and warnings for the
        user.
        """
        if not (self.settings or self.partition_count or self.replication_factor):
            raise ConfigError("no changes have been entered yet")

        described = await site.log.describe_topic(self.topic)
        grows = self._adds_partitions(len(described.partitions))

        before, after = self._configs(described)
        losses = list(_data_loss_warnings(before, after))
        if grows:
            losses += await self._check_growth(site)

        warnings = [*losses, *([_KEY_REORDER_WARNING] if grows else [])]
        # A config's ``doubt`` is a warning about a questionable combination of settings.
        if after.doubt and after.doubt != before.doubt:
            warnings.append(after.doubt)
        if self._reduces_replicas(described):
            warnings.append("with fewer replicas, the topic may tolerate fewer broker failures")

        options = [
            *self.options(),
            *(("--reset", name) for name in self.settings if name not in self.explicit_settings),
            ("--allow-key-reorder", grows),
            ("--force", grows and self.force),
        ]
        return Plan(
            site.shell.command("raftlog topics alter", [self.topic], options),
            warnings=warnings,
            destroys=bool(losses),
            # If data may be lost, the user must type the topic's name to confirm.
            asks=self.topic if losses else "",
            # The action is rejected if the topic is recreated, with a new id, after this preview.
            subject=described.topic_id,
        )

    def _adds_partitions(self, current_count: int) -> bool:
        """Return whether the form asks for more partitions. Raise ConfigError if it asks for fewer."""
        if self.partition_count is None:
            return False
        if self.partition_count < current_count:
            raise ConfigError(
                f"topic {self.topic!r} has {current_count} partitions, and that number cannot be reduced"
            )
        return self.partition_count > current_count

    async def _check_growth(self, site: Site) -> list[str]:
        """Return a warning if more partitions would make results wrong. Without ``force``, raise instead."""
        hazard = await find_hazard(cluster_of(site.log), self.topic, LOOKUP_TIMEOUT_S)
        if hazard is None:
            return []
        if not self.force:
            raise ConfigError(
                f"cannot add partitions to topic {self.topic!r}: {hazard.consequence}. Instead, "
                f'{hazard.remedy}. To add the partitions anyway, select "Force more partitions"'
            )
        return [hazard.consequence]

    def _reduces_replicas(self, described: TopicDescription) -> bool:
        factor = self.replication_factor
        return isinstance(factor, int) and any(
            factor < len(partition.replicas) for partition in described.partitions
        )

    def _configs(self, described: TopicDescription) -> tuple[TopicConfig, TopicConfig]:
        """Return the topic's current config, and the config that it would have after this action."""
        own = {name: value for name, value in described.config.items() if name in TopicConfig.model_fields}
        changed = TopicConfig.names_of(self.settings)
        kept = {name: value for name, value in own.items() if name not in changed}
        new = TopicConfig.model_validate(self.explicit_settings).model_dump(exclude_unset=True)
        return TopicConfig.model_validate(own), TopicConfig.model_validate(kept | new)

    async def run(self, site: Site) -> str:
        """Apply the changes one after another, and return a sentence for the user.

        The changes are not atomic. If a later one fails, the error says which ones have been applied.
        """
        log = site.log
        done = []
        try:
            if self.settings:
                await log.alter_topic(
                    self.topic,
                    # A field that was left empty gets None, which resets the setting to its default.
                    dict.fromkeys(self.settings) | self.explicit_settings,
                    require_point=not self.without_point,
                )
                done.append("has its new settings")
            if self.partition_count is not None:
                added = self.partition_count - len((await log.describe_topic(self.topic)).partitions)
                if added:
                    await log.add_partitions(self.topic, added, allow_key_reorder=True, force=self.force)
                done.append(f"has {format_count(self.partition_count, 'partition')}")
            if self.replication_factor is not None:
                await log.set_replication(self.topic, self.replication_factor)
                done.append("is having its replicas adjusted in the background")
        except RaftlogError as error:
            if not done:
                raise
            raise type(error)(
                f"topic {self.topic} {' and '.join(done)}, but the remaining change failed: {error.message}"
            ) from error
        return f"Topic {self.topic} {', and '.join(done)}."


_READERS_NAMED_MAX = 3
_KEY_REORDER_WARNING = (
    "most keys will map to different partitions, so their new records will not be ordered with their old "
    "ones. The number of partitions can never be reduced again"
)
_DELETION_WARNINGS = {
    "retention_ms": "records older than {} will be permanently deleted",
    "retention_bytes": "the oldest records of any partition larger than {} will be permanently deleted",
    "cleanup_policy": "compaction will permanently delete all but the newest record of each key",
    "min_compaction_lag_ms": "compaction will permanently delete the older records of each key sooner than "
    "it does now",
}


def _data_loss_warnings(before: TopicConfig, after: TopicConfig) -> Iterator[str]:
    """Yield a warning for each way in which the new config deletes records that the current config keeps."""
    for name in deleting_settings(before, after):
        yield _DELETION_WARNINGS[name].format(format_setting(name, getattr(after, name)))


class DeleteTopic(Action, frozen=True):
    """Deletes a topic, like ``raftlog topics delete``."""

    topic: str
    without_point: bool = False
    """Whether the user has agreed to continue although no restore point can be taken."""

    async def plan(self, site: Site) -> Plan:
        described = await site.log.describe_topic(self.topic)
        sample = await site.latest_sample()

        records = format_count(sum(partition.records for partition in described.partitions), "record")
        says = f"This deletes the topic and its {records}."
        readers = [reader.group for reader in sample.readers.get(self.topic, [])]
        readers += [queue.group for queue in sample.queues_by_topic.get(self.topic, [])]
        if readers:
            unnamed = len(readers) - _READERS_NAMED_MAX
            more = f" and {unnamed} more" if unnamed > 0 else ""
            says += f" It is read by {', '.join(readers[:_READERS_NAMED_MAX])}{more}."
        command = site.shell.command("raftlog topics delete", [self.topic])
        return Plan(command, says, destroys=True, asks=self.topic, subject=described.topic_id)

    async def run(self, site: Site) -> str:
        await site.log.delete_topic(self.topic, require_point=not self.without_point)
        return f"Topic {self.topic} was deleted."
