"""Health rules for task queues and dead letters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL
from raftlog.client.admin.health.groups import TROUBLE_MAX_S
from raftlog.client.admin.health.phrases import counted, format_names
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.queues import WORKERS, QueueDescription
from raftlog.record.task_records import DEAD_LETTER_GROUP_SUFFIX, DEAD_LETTER_SUFFIX
from raftlog.record.worker_status import FINISHED, LOST
from raftlog.util.commands import shell_command
from raftlog.util.names import name_with_suffix
from raftlog.util.units import format_rounded_duration
from raftlog.util.visible import visible

IDLE_S_MAX: Final = 600
"""The health check reports a task queue that has waiting tasks but has had no worker for this many
seconds.
"""


def blocked_queues(survey: Survey) -> Iterator[Problem]:
    """Report queues that have waiting tasks but no workers, and queues that hold back new tasks.

    A queue holds back new tasks when too many old, unfinished tasks are scattered among the finished ones.
    """
    ended_processors = _queues_of_ended_processors(survey)

    for queue in survey.queues:
        if queue.group.endswith(DEAD_LETTER_GROUP_SUFFIX):
            # This group only tracks which dead letters an operator has retried or removed, so it needs no
            # workers.
            continue

        name = f"{visible(queue.topic)} of group {visible(queue.group)}"
        inspect_command = survey.command("raftlog queues describe", queue.topic, group=queue.group)
        # If a processor has finished or died, the rules for groups say whether that is a problem.
        is_abandoned = (
            queue.waiting
            and not queue.workers
            and queue.idle_s >= IDLE_S_MAX
            and (queue.topic, queue.group) not in ended_processors
        )
        if queue.is_full:
            yield Problem(
                "queue",
                "attention",
                f"queue {name} has too many gaps between finished tasks, so new tasks have to wait",
                f"check why the oldest tasks do not finish: {inspect_command}",
            )
        elif is_abandoned:
            delete = survey.command("raftlog queues delete", queue.topic, group=queue.group)
            yield Problem(
                "queue",
                "attention",
                f"queue {name} has {counted(queue.waiting, 'task')} and no workers"
                + (", and retention does not delete unfinished tasks" if queue.keeps else ""),
                f"start workers, or run {delete} if the tasks are not needed",
            )


def _queues_of_ended_processors(survey: Survey) -> set[tuple[str, str]]:
    """Return the (topic, group) of each queue whose processor is known to have finished or died."""
    return {
        (group.offsets[0].topic, group.name)
        for group in survey.groups
        if group.protocol == QUEUE_PROTOCOL and group.offsets and group.presence in (FINISHED, LOST)
    }


def failing_workers(survey: Survey) -> Iterator[Problem]:
    """Report queues with a worker whose calls have all failed for a minute.

    Such a worker may not count its failures, and then there are no dead letters that would reveal it.
    """
    for queue in survey.queues:
        failing = {name: seconds for name, seconds in queue.failing_s.items() if seconds >= TROUBLE_MAX_S}
        if not (failing and queue.size):
            continue
        names = format_names([visible(name) for name in sorted(failing)])
        duration = format_rounded_duration(min(failing.values()))
        inspect_command = survey.command("raftlog queues describe", queue.topic, group=queue.group)
        yield Problem(
            "queue",
            "attention",
            f"queue {visible(queue.topic)} of group {visible(queue.group)} has "
            f"{counted(len(failing), 'worker')} whose calls have all failed for {duration}: {names}",
            f"fix the error in the worker's log; {_advice_on_bad_tasks(queue)}; see {inspect_command}",
        )


def _advice_on_bad_tasks(queue: QueueDescription) -> str:
    from raftlog.config import QueueConfig  # Building the models would slow the start of every command.

    default = QueueConfig.model_fields["retries"].default
    retries = (queue.settings or {}).get("retries", default)
    if retries != default:
        return f"a bad task becomes a dead letter after {counted(retries + 1, 'attempt')}"
    # The stored settings do not say whether a worker has passed this value, or has left it out.
    return (
        "if the workers were started without `retries`, and the tasks are bad or name dead hosts, pass "
        "retries=3, which makes dead letters of them"
    )


def dead_letters(survey: Survey) -> Iterator[Problem]:
    """Report dead letters, once for each pair of a source topic and a dead-letter topic."""
    queue_topics = {queue.topic for queue in survey.queues}
    for (topic, dead_letter_topic), by_group in _count_dead_letters_by_group(survey).items():
        inspect = list_dead_letters_command(topic, dead_letter_topic, survey.cluster.name)
        what = f"{'queue' if topic in queue_topics else 'topic'} {visible(topic)} has "
        what += counted(by_group.total(), "dead letter")
        # An empty name stands for dead letters whose group is unknown, in which case no groups are listed.
        named = [visible(group) for group in by_group if group]
        is_only_default_group = named == [WORKERS]
        if named and "" not in by_group and not is_only_default_group:
            what += f" from group{'s' if len(named) > 1 else ''} {format_names(named)}"
        yield Problem(
            "dead", "attention", what, f"{inspect} shows why they failed; fix the cause, and retry them"
        )


def _count_dead_letters_by_group(survey: Survey) -> dict[tuple[str, str], Counter[str]]:
    """Return each group's number of dead letters, for each pair of a source topic and a dead-letter topic."""
    counts: dict[tuple[str, str], Counter[str]] = {}
    for row in survey.dead_letters:
        counts.setdefault((row.topic, row.dead_letter_topic), Counter())[row.group] += row.count
    return counts


def list_dead_letters_command(topic: str, dead_letter_topic: str, cluster: str) -> str:
    """Return the command that lists a topic's dead letters, for a user to copy."""
    source = None if dead_letter_topic == name_with_suffix(topic, DEAD_LETTER_SUFFIX) else dead_letter_topic
    return shell_command("raftlog dead-letters list", topic, from_=source, cluster=cluster)
