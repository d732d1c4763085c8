"""Health rules for task queues and dead letters."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from raftlog.client.admin.descriptions import QUEUE_PROTOCOL
from raftlog.client.admin.health.groups import TROUBLE_MAX_S
from raftlog.client.admin.health.phrases import counted, format_names, in_brackets
from raftlog.client.admin.health.report import Problem
from raftlog.client.admin.health.survey import Survey
from raftlog.client.admin.queues import WORKERS, FailingTaskDescription, QueueDescription
from raftlog.model.task_records import DEAD_LETTER_GROUP_SUFFIX, DEAD_LETTER_SUFFIX
from raftlog.model.worker_status import FINISHED, LOST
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


def failing_tasks(survey: Survey) -> Iterator[Problem]:
    """Report queues with a task that has been failing for a minute, and the schedules that such tasks block.

    Such a task never becomes a dead letter by default, so nothing else would reveal it.
    """
    for queue in survey.queues:
        # A task that is only postponed waits at its program's request, unless all calls are.
        broken = sorted(name for name, seconds in queue.failing_s.items() if seconds >= TROUBLE_MAX_S)
        old = [task for task in queue.failing_tasks if task.failing_s >= TROUBLE_MAX_S]
        reported = [task for task in old if task.skip_argument is not None or broken]
        name = f"queue {visible(queue.topic)} of group {visible(queue.group)}"
        if reported:
            yield _failing_task_problem(name, queue, reported[0], broken)

        # The key of a scheduled task is the schedule's name, so it holds up the later ones.
        if (queue.settings or {}).get("order") == "key":
            for task in old:
                if task.schedule is not None:
                    yield Problem(
                        "queue",
                        "attention",
                        f"schedule {visible(task.schedule)} is blocked in {name}, because "
                        + _describe_failure(queue, task),
                        _remedy_for(task),
                    )


def _failing_task_problem(
    name: str, queue: QueueDescription, task: FailingTaskDescription, broken: list[str]
) -> Problem:
    what = f"{name} has {counted(max(queue.failed, 1), 'failing task')}: {_describe_failure(queue, task)}"
    if broken:
        what += f"; all calls of {format_names([visible(worker) for worker in broken])} fail"
    return Problem("queue", "attention", what, _remedy_for(task))


def _describe_failure(queue: QueueDescription, task: FailingTaskDescription) -> str:
    return (
        f"{visible(queue.topic)}[{task.partition}] offset {task.offset} has been failing for "
        f"{format_rounded_duration(task.failing_s)}{in_brackets(task.error)}"
    )


def _remedy_for(task: FailingTaskDescription) -> str:
    remedy = "fix the cause, and the workers retry the task by themselves"
    if task.skip_argument is None:
        return remedy
    return f"{remedy}; if the task is bad, pass {visible(task.skip_argument)}"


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
