"""Previews of retrying and removing dead letters and tasks. See :mod:`raftlog.client.admin.previews`."""

from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.client.admin.previews.preview import Preview, Tolerant, format_count
from raftlog.errors import ConfigError, UnknownTask
from raftlog.model.runs import Runs
from raftlog.queues.dead_letter_admin import DeadLetterAdmin, LetterOutcome, Offsets
from raftlog.queues.dead_letter_routes import origin_of
from raftlog.queues.task_admin import UNFINISHED, TaskAdmin

_ORIGINS_MAX: Final = 5
"""The number of groups that a preview names."""
_REMOVAL_NOTICE: Final = (
    "A removed dead letter can no longer be retried. Its record stays until retention deletes it."
)
_PROCESSOR_NOTICE: Final = (
    "A processor's record runs again in its own group only, and with the present state of its key."
)
_RETRY_WARNINGS: Final = {
    "done": "this task has already succeeded, and will run a second time",
    "finished": "this task may already have succeeded or been revived, and would then run a second time",
}
"""The warning to show before a task is retried, by the task's state.

A queue that stores no results reports only "finished", without saying whether the task succeeded.
"""


@dataclass(frozen=True, kw_only=True)
class LettersPreview(Preview[list[LetterOutcome]]):
    """The preview of retrying or removing dead letters."""

    ends: dict[int, int]
    """The offset after the last affected dead letter, for each partition of the dead-letter topic."""


class _Origin(NamedTuple):
    topic: str | None
    group: str | None
    is_processor: bool


async def preview_letters(
    admin: DeadLetterAdmin, letter: str | None, *, retry: bool, within: Offsets | None = None
) -> LettersPreview:
    """Preview the retry or removal of one dead letter, or of all if ``letter`` is None.

    ``within`` limits the dead letters to these offsets.

    Raises:
        UnknownTask: The change would not affect any dead letter. The message says why.
    """
    chosen: dict[int, Runs] = {}
    origins: Counter[_Origin] = Counter()
    rejected: list[LetterOutcome] = []
    async with aclosing(admin.dry_run(letter, retry=retry, within=within)) as outcomes:
        async for record, outcome in outcomes:
            if outcome.refusal is None:
                chosen.setdefault(record.partition, Runs()).add(record.offset, record.offset + 1)
                origins[_Origin(*origin_of(record), outcome.group is not None)] += 1
            else:
                rejected.append(outcome)
    if not chosen:
        why = f"dead letter {rejected[0].letter}: {rejected[0].refusal}" if rejected else None
        raise UnknownTask(why or f"there are no such dead letters in topic {admin.source!r}")

    def has_chosen(later: Offsets) -> bool:
        return not any(runs.without(later.get(index, Runs())) for index, runs in chosen.items())

    return LettersPreview(
        basis={**await admin.identities(), "the list of dead letters": Tolerant(chosen, has_chosen)},
        apply=lambda _: admin.finish([letter] if letter else "all", retry=retry, within=chosen),
        says=_effect_of(origins, rejected, admin.topic, retry=retry),
        ends={index: runs.end for index, runs in sorted(chosen.items())},
    )


def _effect_of(origins: Counter[_Origin], rejected: list[LetterOutcome], topic: str, *, retry: bool) -> str:
    parts = [
        format_count(count, "dead letter")
        + (" of an unknown group" if origin.group is None else f" of group {origin.group}")
        + ("" if origin.topic in (None, topic) else f" in topic {origin.topic}")
        for origin, count in origins.most_common(_ORIGINS_MAX)
    ]
    if others := sum(count for _, count in origins.most_common()[_ORIGINS_MAX:]):
        parts.append(f"{others:,} of other groups")
    sentences = [f"This {'retries' if retry else 'removes'} {' and '.join(parts)}."]

    if not retry:
        sentences.append(_REMOVAL_NOTICE)
    elif not all(origin.is_processor for origin in origins):
        sentences.append(f"A task is enqueued in {topic} again, due at once and with a full set of attempts.")
    if any(origin.is_processor for origin in origins):
        sentences.append(_PROCESSOR_NOTICE)
    if rejected:
        first = rejected[0]
        others_left = format_count(len(rejected), "other dead letter")
        sentences.append(f"{others_left} will stay. The reason for {first.letter} is: {first.refusal}.")
    return " ".join(sentences)


async def preview_task_retry(admin: TaskAdmin, task_id: str) -> Preview[str]:
    """Preview :meth:`raftlog.Log.retry_task`, and raise the same errors."""
    task = await admin.retriable(task_id)
    await admin.check_retry(task, task_id)
    return Preview(
        basis={**await admin.identities(), "the task": (task.id, task.state, task.letter)},
        apply=lambda _: admin.retry_described(task, task_id),
        says="The task will be enqueued as a new task, due at once and with a full set of attempts.",
        warnings=[_RETRY_WARNINGS[task.state]] if task.state in _RETRY_WARNINGS else [],
    )


async def preview_task_removal(admin: TaskAdmin, task_id: str) -> Preview[None]:
    """Preview :meth:`raftlog.Log.remove_task`. Raise ConfigError if there is nothing to remove."""
    task = await admin.one(task_id)
    if task.state not in UNFINISHED and task.letter is None:
        raise ConfigError(
            f"task {task_id!r} has finished and has no dead letter, so there is nothing to remove"
        )

    async def apply(_: bool) -> None:
        if not await admin.remove_described(task):
            raise ConfigError(f"nothing was done, because task {task_id!r} has changed since it was shown")

    running = "a worker is running this task now, and may already have done part of the work"
    return Preview(
        basis={**await admin.identities(), "the task": (task.id, task.letter)},
        apply=apply,
        says="This task will no longer be delivered to workers." if task.letter is None else _REMOVAL_NOTICE,
        warnings=[running] if task.state == "running" else [],
    )
