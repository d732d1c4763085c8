"""``raftlog dead-letters``: lists, shows, retries and removes records that have failed permanently."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from raftlog.cli.details import AfterOption, LimitOption, preview, print_details, print_pagination_hint
from raftlog.cli.flags import flag_option
from raftlog.cli.format import json_of
from raftlog.cli.names import QuietOption, print_names
from raftlog.cli.previews import confirm_and_apply
from raftlog.cli.queues import FromOption, TopicArgument, YesOption, report_failed_dead_letters, retry_summary
from raftlog.cli.session import ClusterOption, JsonOption, connected, console, print_json
from raftlog.cli.tables import Table
from raftlog.cli.times import say_time
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.queues.dead_letter_admin import LetterOutcome, Offsets

app = typer.Typer(
    help="List, show, retry and remove the records of processors and queues that have failed permanently.",
    no_args_is_help=True,
)

LettersArgument = Annotated[
    list[str] | None,
    typer.Argument(metavar="[LETTER]...", help="Ids of dead letters, as listed (for example 0:12)."),
]
AllOption = Annotated[bool, flag_option("--all", help="Select all current dead letters.")]
BeforeOption = Annotated[
    list[str] | None,
    typer.Option(
        "--before",
        metavar="LETTER",
        help="With --all: select only the dead letters before this id in its partition. Repeatable.",
    ),
]
GroupOption = Annotated[
    str | None, typer.Option("--group", metavar="GROUP", help="Select only the dead letters of this group.")
]


@app.command("list")
def list_letters(
    ctx: typer.Context,
    topic: TopicArgument,
    source: FromOption = None,
    group: GroupOption = None,
    limit: LimitOption = 100,
    after: AfterOption = None,
    cluster: ClusterOption = "default",
    quiet: QuietOption = False,
    as_json: JsonOption = False,
) -> None:
    """List a topic's dead letters, oldest first. Dead letters that were retried or removed are omitted."""
    with connected(ctx, cluster) as log:
        # Request one more than the limit, to find out whether the list continues.
        fetched = log.dead_letters(topic, source=source, limit=limit + 1, after=after, group=group)
    letters = fetched[:limit]

    if quiet:
        print_names(letter.id for letter in letters)
    elif as_json:
        print_json(json_of(letters))
    else:
        rows = Table(
            "letter",
            "task",
            "group",
            "attempts",
            "value",
            "reason",
            right=frozenset({"attempts"}),
            names=("value", "reason"),
            optional=("attempts", "task", "group"),
        )
        for letter in letters:
            attempts = "-" if letter.attempts is None else str(letter.attempts)
            rows.add_row(
                letter.id,
                letter.task or "-",
                preview(letter.group),
                attempts,
                preview(letter.value),
                preview(letter.reason),
            )
        console().print(rows)

    if len(fetched) > limit:
        print_pagination_hint(letters[-1].id)


@app.command()
def show(
    ctx: typer.Context,
    topic: TopicArgument,
    letter: Annotated[
        str, typer.Argument(metavar="LETTER", help="Id of the dead letter, as listed (for example 0:12).")
    ],
    source: FromOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Show a dead letter's failure reason, headers and value."""
    with connected(ctx, cluster) as log:
        described = log.describe_dead_letter(topic, letter, source=source)
    if as_json:
        print_json(json_of(described))
        return

    facts = {
        "letter": described.id,
        "task": described.task,
        "topic": described.topic,
        "group": described.group,
        "put at": say_time(described.timestamp_ms),
        "attempts": described.attempts,
        "reason": described.reason,
    }
    print_details(facts, described.key, described.headers, described.value)


@app.command()
def retry(
    ctx: typer.Context,
    topic: TopicArgument,
    letters: LettersArgument = None,
    every: AllOption = False,
    before: BeforeOption = None,
    group: GroupOption = None,
    source: FromOption = None,
    cluster: ClusterOption = "default",
    as_json: JsonOption = False,
) -> None:
    """Retry dead letters, each only once. They run again in their own group only. Those of a queue become
    new tasks with a full set of attempts, and are rejected if another consumer group reads the topic.

    A processor's function receives the original record, with its topic, partition, offset and timestamp. If
    it fails again, it follows the same rule as any record: the call is repeated until it succeeds, unless
    dead_letter_on or retries makes the record a new dead letter.

    Retries wait in the queue raftlog.retry.GROUP.SOURCE, which the first retry creates. They count as the
    processor's lag, and wake a pool that has no workers. Delete that topic when you retire the group. A
    rewind or deletion of the group does not repeat finished retries, and drops a waiting one whose record the
    group will read anyway. With the order none or key, a result belongs to the new task, and the original
    task stays failed.

    With state, the record is applied to its key's current state, and is late if the watermark has passed it.
    A window's dead letter (its header dead.timer is window) is the only copy of the window. Retrying it
    writes the result with its old timestamp, which is late in a next stage. Another timer's dead letter
    (dead.offset is -1) cannot be retried. With your own on_timer, the key has kept its state, so write a
    record that sets the timer again.

    A join's record is rejected if the watermark has passed it, because the join has freed its matches. The
    rows of an as_of join's table can always be retried. A dead letter that is rejected stays listed.
    """
    chosen = _selected_dead_letters(letters, every)
    within = _offsets_before(before, every)
    with connected(ctx, cluster) as log:
        outcomes = log._call(
            log._dead_letter_admin(topic, source, group).finish(chosen, retry=True, within=within)
        )
    _print_outcomes(outcomes, retry_summary(outcomes, topic) if every else None, as_json)


@app.command()
def remove(
    ctx: typer.Context,
    topic: TopicArgument,
    letters: LettersArgument = None,
    every: AllOption = False,
    before: BeforeOption = None,
    group: GroupOption = None,
    source: FromOption = None,
    cluster: ClusterOption = "default",
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Discard dead letters, so that they can no longer be listed or retried. Their records remain in the
    dead-letter topic until retention removes them.
    """
    from raftlog.queues.previews import preview_letters

    chosen = _selected_dead_letters(letters, every)
    within = _offsets_before(before, every)
    with connected(ctx, cluster) as log:
        admin = partial(log._dead_letter_admin, topic, source, group)
        if yes or not every:
            outcomes = log._call(admin().finish(chosen, retry=False, within=within))
        elif within or log.dead_letters(topic, source=source, limit=1, group=group):
            outcomes = confirm_and_apply(
                log,
                lambda: preview_letters(admin(), None, retry=False, within=within),
                f"Remove these dead letters of topic {topic}?",
                asks=True,
            )
        else:
            outcomes = []

    removed = sum(outcome.refusal is None for outcome in outcomes)
    summary = f"{removed} dead letters were removed" if every else None
    _print_outcomes(outcomes, summary, as_json)


def _selected_dead_letters(letters: list[str] | None, every: bool) -> Literal["all"] | list[str]:
    if bool(letters) == every:
        raise typer.BadParameter("specify either dead letter ids or --all, but not both")
    return letters or "all"


def _offsets_before(before: list[str] | None, every: bool) -> Offsets | None:
    from raftlog.queues.dead_letter_admin import offsets_before

    if before and not every:
        raise typer.BadParameter("--before requires --all")
    return offsets_before(before) if before else None


def _print_outcomes(outcomes: Sequence[LetterOutcome], summary: str | None, as_json: bool) -> None:
    """Print the results of retrying or removing dead letters, and exit with 1 if any of them has failed.

    Print one line per dead letter or, if ``summary`` is given, only that.
    """
    succeeded = [outcome for outcome in outcomes if outcome.refusal is None]
    if as_json:
        print_json(outcomes)
    elif summary is not None:
        console().print(summary, markup=False)
    else:
        for outcome in succeeded:
            # A processor's dead letter runs again in its group, and a queue's becomes a new task. An outcome
            # with neither is a removal.
            if outcome.group is not None:
                new_state = f"retried in group {visible(outcome.group)}"
            elif outcome.task is not None:
                new_state = f"now task {outcome.task}"
            else:
                new_state = "removed"
            console().print(f"dead letter {outcome.letter} is {new_state}", markup=False)
    report_failed_dead_letters(outcomes)
