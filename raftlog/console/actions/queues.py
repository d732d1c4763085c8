"""Console actions that retry and remove tasks and dead letters."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftlog.api.extension import (
    TaskAdmin,
    cluster_of,
    dead_letter_admin,
    preview_letters,
    preview_task_removal,
    preview_task_retry,
)
from raftlog.client.admin.previews.preview import format_count
from raftlog.client.admin.queues import WORKERS
from raftlog.console.actions.action import Action, Plan
from raftlog.errors import UnknownTask

if TYPE_CHECKING:
    from raftlog.api.extension import LetterOutcome
    from raftlog.console.site import Site
    from raftlog.util.commands import Option


class _TaskAction(Action, frozen=True):
    topic: str
    task: str
    group: str = WORKERS
    source: str | None = None
    """The dead-letter topic, or None for the default, ``<topic>.dead``."""

    def _admin(self, site: Site) -> TaskAdmin:
        return TaskAdmin(cluster_of(site.log), self.topic, self.group, self.source)

    def _command(self, site: Site, prefix: str) -> str:
        options = [("--group", None if self.group == WORKERS else self.group), ("--from", self.source)]
        return site.shell.command(prefix, [self.topic, self.task], options)


class RetryTask(_TaskAction, frozen=True):
    """Enqueues a finished task again, like ``raftlog tasks retry``."""

    async def plan(self, site: Site) -> Plan:
        return Plan.of(
            await preview_task_retry(self._admin(site), self.task),
            self._command(site, "raftlog tasks retry"),
            lambda new_id: f"Task {self.task} was enqueued again as {new_id}.",
        )


class RemoveTask(_TaskAction, frozen=True):
    """Cancels an unfinished task or removes a failed task's dead letter, like ``raftlog tasks remove``."""

    async def plan(self, site: Site) -> Plan:
        return Plan.of(
            await preview_task_removal(self._admin(site), self.task),
            self._command(site, "raftlog tasks remove"),
            lambda _: f"Task {self.task} was removed.",
            destroys=True,
        )


class _DeadLetterAction(Action, frozen=True):
    topic: str
    letter: str
    """The id of one dead letter, or "all" for those that exist at the time of the preview."""
    group: str | None = None
    """The group of a queue or a processor, or None for the dead letters of all groups."""
    source: str | None = None

    async def _plan(self, site: Site, *, retry: bool) -> Plan:
        is_all = self.letter == "all"
        admin = dead_letter_admin(site.log, self.topic, self.source, self.group)
        preview = await preview_letters(admin, None if is_all else self.letter, retry=retry)

        options: list[Option] = [("--all", is_all), ("--group", self.group), ("--from", self.source)]
        if is_all:
            options += [("--before", f"{partition}:{end}") for partition, end in preview.ends.items()]
        command = site.shell.command(
            "raftlog dead-letters retry" if retry else "raftlog dead-letters remove",
            [self.topic] if is_all else [self.topic, self.letter],
            options,
        )
        return Plan.of(
            preview,
            command,
            lambda outcomes: _summarize(outcomes, "revived" if retry else "removed"),
            destroys=not retry,
            asks=self.topic if is_all and not retry else "",
        )


class ReviveDeadLetters(_DeadLetterAction, frozen=True):
    """Runs dead letters again in their own groups, like ``raftlog dead-letters retry``."""

    async def plan(self, site: Site) -> Plan:
        return await self._plan(site, retry=True)


class RemoveDeadLetters(_DeadLetterAction, frozen=True):
    """Removes dead letters, like ``raftlog dead-letters remove``."""

    async def plan(self, site: Site) -> Plan:
        return await self._plan(site, retry=False)


def _summarize(outcomes: Sequence[LetterOutcome], done: str) -> str:
    """Return a sentence that counts the revived or removed dead letters. Raise UnknownTask if any failed."""
    failed = [outcome for outcome in outcomes if outcome.refusal is not None]
    count = len(outcomes) - len(failed)
    summary = f"{format_count(count, 'dead letter')} {'was' if count == 1 else 'were'} {done}"
    if failed:
        raise UnknownTask(
            f"{summary}, but {len(failed)} failed, starting with {failed[0].letter}: {failed[0].refusal}"
        )
    return f"{summary}."
