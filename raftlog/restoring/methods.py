"""The methods of a Log that restore a topic or a pipeline."""

import logging
from collections.abc import Iterable
from datetime import datetime

from raftlog.client.admin.methods import ClusterMethods, OfCluster
from raftlog.errors import ConfigError
from raftlog.restoring.results import OnProgress, RestoredTopic, RewoundGroup
from raftlog.util.callbacks import check_not_async
from raftlog.util.commands import errors_for_cluster

log = logging.getLogger("raftlog.client")


class RestoreMethods(ClusterMethods):
    """The methods of a Log that restore from the archive. Their implementation is imported on first use."""

    async def restore_topic(
        self,
        name: str,
        point: str | int | datetime | None = None,
        *,
        new_name: str | None = None,
        dry_run: bool = False,
        on_progress: OnProgress | None = None,
    ) -> RestoredTopic:
        """Restore a topic from the archive. See :meth:`raftlog.Log.restore_topic`."""
        from raftlog.restoring.topic import TopicRestore

        with errors_for_cluster(self._cluster.name):
            plan = await TopicRestore.plan(self._cluster, name, point, new_name)
            if not dry_run:
                for warning in plan.describe().warnings:
                    log.warning("restoring topic %s: %s", name, warning)
                check_not_async("on_progress", on_progress)
                await plan.run(on_progress)
        return plan.describe()

    async def rewind_group(
        self,
        group: str,
        point: str | int | datetime,
        *,
        outputs: str | Iterable[str] = (),
        dry_run: bool = False,
        on_progress: OnProgress | None = None,
    ) -> RewoundGroup:
        """Rewind a group to its start or to a restore point. See :meth:`raftlog.Log.rewind_group`."""
        from raftlog.restoring.pipeline import PipelineRewind

        names = [outputs] if isinstance(outputs, str) else list(outputs)
        with errors_for_cluster(self._cluster.name):
            if point == "earliest":
                return await self._start_over(group, names, dry_run=dry_run)
            if names:
                raise ConfigError(f"outputs can be emptied only by a rewind to 'earliest', got {point!r}")
            plan = await PipelineRewind.plan(self._cluster, group, point)
            if not dry_run:
                for warning in plan.describe().warnings:
                    log.warning("rewinding group %s: %s", group, warning)
                check_not_async("on_progress", on_progress)
                await plan.run(on_progress)
        return plan.describe()

    async def _start_over(self, group: str, outputs: list[str], *, dry_run: bool) -> RewoundGroup:
        from raftlog.restoring.empty_rewind import EmptyRewind

        plan = await EmptyRewind.plan(self._cluster, group, outputs)
        await plan.check_no_point_is_named_earliest()
        described = await plan.describe()
        if not dry_run:
            for warning in plan.warnings:
                log.warning("rewinding group %s: %s", group, warning)
            await plan.run("earliest")
        return described


class RestoreAdmin(RestoreMethods, OfCluster):
    """Provides the restore methods for a given cluster client, without a Log."""
