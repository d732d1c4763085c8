"""Console actions that create, change and delete topics."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from raftlog.api.extension import LOOKUP_TIMEOUT_S, cluster_of, find_hazard
from raftlog.client.admin.previews.preview import Preview, format_count, topic_identity
from raftlog.client.admin.previews.topics import TopicPreviews
from raftlog.config import TopicConfig
from raftlog.console.actions.action import Action, Confirmation, Plan
from raftlog.console.listing import parse_number
from raftlog.errors import ConfigError, RaftlogError
from raftlog.model.retention_changes import deleting_settings
from raftlog.util.commands import Option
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
        preview = await TopicPreviews(cluster_of(site.log)).creation(
            self.topic, self.partition_count or 1, self.replication_factor or "auto", self.explicit_settings
        )
        command = site.shell.command("raftlog topics create", [self.topic], self.options())
        return Plan.of(preview, command, lambda _: f"Topic {self.topic} was created.")


class AlterTopic(_TopicForm, frozen=True):
    """Changes a topic's settings, partition count or replication factor, like ``raftlog topics alter``."""

    force: bool = False
    """Whether to add partitions even if that makes results wrong."""

    async def plan(self, site: Site) -> Plan:
        """Check the changes, and return their preview: the equivalent shell command, and warnings for the
        user.
        """
        if not (self.settings or self.partition_count or self.replication_factor):
            raise ConfigError("no changes have been entered yet")

        described = await site.log.describe_topic(self.topic)
        grows = self._adds_partitions(len(described.partitions))

        steps = await self._steps(site, described)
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
        basis = topic_identity(self.topic, bytes.fromhex(described.topic_id))
        for step in steps.values():
            basis.update(step.basis)
        return Plan(
            basis=basis,
            apply=partial(self._apply, steps),
            command=site.shell.command("raftlog topics alter", [self.topic], options),
            warnings=warnings,
            destroys=bool(losses),
            # If data may be lost, the user must type the topic's name to confirm.
            asks=self.topic if losses else "",
            takes_point=bool(losses),
        )

    async def _steps(self, site: Site, described: TopicDescription) -> dict[str, Preview[Any]]:
        """Preview the requests that make the change. Each key says what is true of the topic afterwards."""
        previews = TopicPreviews(cluster_of(site.log))
        topic_id = bytes.fromhex(described.topic_id)
        steps: dict[str, Preview[Any]] = {}
        if self.settings:
            # A field that was left empty gets None, which resets the setting to its default.
            settings = dict.fromkeys(self.settings) | self.explicit_settings
            steps["has its new settings"] = await previews.new_settings(self.topic, topic_id, settings)

        results = []
        if self.partition_count is not None:
            results.append(f"has {format_count(self.partition_count, 'partition')}")
        if self.replication_factor is not None:
            results.append("is having its replicas adjusted in the background")
        if results:
            steps[", and ".join(results)] = await previews.new_layout(
                self.topic, topic_id, self.partition_count, self.replication_factor
            )
        return steps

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
        changed = TopicConfig._names_of(self.settings)
        kept = {name: value for name, value in own.items() if name not in changed}
        new = TopicConfig.model_validate(self.explicit_settings).model_dump(exclude_unset=True)
        return TopicConfig.model_validate(own), TopicConfig.model_validate(kept | new)

    async def _apply(self, steps: dict[str, Preview[Any]], confirmation: Confirmation) -> str:
        """Apply the steps one after another. If a later one fails, the error says which were applied."""
        done = []
        try:
            for result, step in steps.items():
                await step.apply(not confirmation.without_point)
                done.append(result)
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

    async def plan(self, site: Site) -> Plan:
        preview = await TopicPreviews(cluster_of(site.log)).deletion(self.topic)
        sample = await site.latest_sample()

        says = preview.says
        readers = [reader.group for reader in sample.readers.get(self.topic, [])]
        readers += [queue.group for queue in sample.queues_by_topic.get(self.topic, [])]
        if readers:
            unnamed = len(readers) - _READERS_NAMED_MAX
            more = f" and {unnamed} more" if unnamed > 0 else ""
            says += f" It is read by {', '.join(readers[:_READERS_NAMED_MAX])}{more}."
        command = site.shell.command("raftlog topics delete", [self.topic])
        return Plan.of(
            preview,
            command,
            lambda _: f"Topic {self.topic} was deleted.",
            says=says,
            destroys=True,
            asks=self.topic,
            takes_point=True,
        )
