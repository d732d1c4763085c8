"""Builds the errors for state that does not fit, each of which names the commands to run."""

from collections.abc import Iterable

from raftlog.client.work.work import Work
from raftlog.errors import ConfigError, StateMismatch
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.processing.stored_state.layout import BlockHeader, Forwarded, forwarded_in
from raftlog.record.types import Record, TopicPartition
from raftlog.util.commands import shell_command


class Advice:
    """The errors of one pipeline, whose state is in the topic ``state_topic``."""

    def __init__(self, work: Work, state_topic: str, cluster: str) -> None:
        self._cluster = cluster
        self._work = work
        self._group = work.group
        self._state_topic = state_topic
        self._delete_group = shell_command("raftlog groups delete", work.group, cluster=cluster)
        self._delete_state = shell_command("raftlog topics delete", state_topic, cluster=cluster)
        self._rewind_to_point = shell_command(
            "raftlog groups rewind", work.pipeline, to_point="POINT", cluster=cluster
        )

    def _rewind(self, to: str) -> str:
        return shell_command("raftlog groups rewind", self._work.pipeline, to=to, cluster=self._cluster)

    def start_over(self, problem: str, first_advice: str | None = None) -> StateMismatch:
        """Build the error for state that must be rebuilt, unless ``first_advice`` offers another way."""
        rebuild = (
            "to rebuild it from the start of the sources, stop all workers and run "
            f"{self._rewind('earliest')}; {REPLAY_EFFECTS}"
        )
        return StateMismatch(
            f"the state of group {self._group} cannot be used: {problem}",
            hint=rebuild if first_advice is None else f"{first_advice}; or, {rebuild}",
        )

    def too_many_partitions(self, found: int, expected: int) -> StateMismatch:
        """Build the error for a state topic that has more partitions than the source."""
        # A rewind resizes the topic only if the group has a position, from which it learns the sources.
        return self.start_over(
            f"{self._state_topic!r} has {found} partitions, but the source has {expected}",
            f"if the pipeline has never run, run {self._delete_state}",
        )

    def deleted(self, problem: str, topic: str, *, is_state: bool) -> StateMismatch:
        """Build the error for a source or a state topic that has been deleted."""
        if is_state or topic in self._work.regrouped:
            undo = self._rewind_to_point
        else:
            undo = shell_command("raftlog topics restore", topic, cluster=self._cluster)
        return self.start_over(problem, f"if the cluster has an archive, {undo} brings the topic back")

    def recreated(self, topic: str) -> StateMismatch:
        """Build the error for a source that has been replaced by another topic of the same name."""
        return self.start_over(
            f"topic {topic!r} was deleted and recreated since the state was written",
            f"if the topic was restored, run {self._rewind_to_point} with the same point",
        )

    def went_back(self, place: TopicPartition) -> StateMismatch:
        """Build the error for a source partition that no longer has the records which the state includes."""
        return self.start_over(f"{place.topic}[{place.partition}] has lost records that the state includes")

    def foreign(self, stored: str, given: str) -> StateMismatch:
        """Build the error for state that another pipeline has written."""
        return StateMismatch(
            f"the state of group {self._group} belongs to {stored}, but this pipeline has {given}",
            hint=self._start_afresh(),
        )

    def other_key_function(self, former: str, name: str) -> str:
        """Return the warning that a ``regroup`` has a different key function than the one with which the
        state was built.
        """
        return (
            f"the keys of its state came from the function {former}, and now come from {name}. If the two "
            f"give different keys, the results will mix both kinds: {self._start_afresh()}"
        )

    def unusable_block(self, record: Record, header: BlockHeader) -> StateMismatch:
        """Build the error for records that a ``regroup`` has aggregated, and that this stage cannot add."""
        return StateMismatch(
            f"group {self._group} cannot use offset {record.offset} of {record.topic}[{record.partition}], "
            f"which holds records that were aggregated for the open windows of {header.window}",
            hint="if the window or its aggregates have changed, run the former version once with "
            f"until='end'; otherwise {self._start_afresh()}",
        )

    def other_clock(self, *, had_event_time: bool) -> StateMismatch:
        """Build the error for timers that would fire by another clock than they were set for."""
        if had_event_time:
            return self._changed(
                "timers in event time, but this pipeline has no event_time", "pass event_time again"
            )
        return self._changed(
            "timers that follow the wall clock, but this pipeline has event_time", "remove event_time"
        )

    def other_serde(self, *, had_serde: bool) -> StateMismatch:
        """Build the error for open windows that were stored with another serde."""
        default = "the default serde"
        custom = "a custom serde"
        stored, given = (custom, default) if had_serde else (default, custom)
        return self._changed(
            f"open windows that were stored with {stored}, but this pipeline's window has {given}",
            "give the window its former serde",
        )

    def _changed(self, problem: str, undo: str) -> StateMismatch:
        return StateMismatch(
            f"the state of group {self._group} has {problem}",
            hint=f"to continue with that state, {undo}; otherwise {self._start_afresh()}",
        )

    def _start_afresh(self) -> str:
        return (
            "use another group, or, to discard the state and process the source again, stop all workers "
            f"and run {self._rewind('earliest')}; {REPLAY_EFFECTS}"
        )

    def drained(self, record: Record) -> StateMismatch:
        """Build the error for a record that arrives after a run with ``until="drain"`` has closed all
        windows.
        """
        resume = f"run {self._rewind('current')}"
        replay = f"run {self._rewind('earliest')}"
        # Stages that the user has connected through their own topics need further advice. A pipeline that is
        # built with ``regroup`` does not, because one rewind command resets all its stages.
        time = self._work.config.event_time
        may_be_chained_by_user = time is not None and not self._work.stages
        takes_upstream_watermarks = time is not None and time.lateness_ms is None
        forwards_watermarks = time is not None and time.forward
        if may_be_chained_by_user and takes_upstream_watermarks:
            # The source holds the previous stage's final watermarks, so a replay would drain the group again.
            # A rewind also forgets the watermarks that were read since, which that stage sends at each start.
            resume += ", and start the previous stage again too"
            replay = (
                "rewind the first stage, and give the later stages new groups and new intermediate topics"
            )
        elif may_be_chained_by_user and forwards_watermarks:
            replay += ", and give the later stages new groups and new intermediate topics"

        return StateMismatch(
            f"group {self._group} was drained, which has closed all of its windows and fired all of its "
            f"timers, but {record.topic}[{record.partition}] has a new record at offset {record.offset}",
            hint=f"stop all workers; then, to continue with the new records and empty state, {resume}; "
            f"or, to process all records again, {replay}; {REPLAY_EFFECTS}",
        )

    def late_for_timers(self, record: Record, by_ms: int) -> StateMismatch:
        """Build the error for a record that a drain cannot count, because later timers may have fired."""
        return StateMismatch(
            f"the drain of group {self._group} would miss offset {record.offset} of "
            f"{record.topic}[{record.partition}], which is {by_ms} ms behind the watermark of its timers",
            hint="to leave out the late records, run once with until='end' before the drain; to count them, "
            f"pass a lateness that covers the input's disorder, and {self._start_afresh()}",
        )

    def offsets_behind(self, place: TopicPartition, committed: int, stored: int) -> StateMismatch:
        """Build the error for offsets that were moved back."""
        if self._work.stages:
            return self.start_over(f"its offset of {place.topic}[{place.partition}] was moved back")
        return StateMismatch(
            f"group {self._group} is at offset {committed} of {place.topic}[{place.partition}], but its "
            f"state already includes the records below offset {stored}",
            hint=f"stop all workers; then, to continue from the state, run {self._delete_group}; or, to "
            f"replay from the group's offsets with empty state, run {self._delete_state}; {REPLAY_EFFECTS}",
        )

    def second_writer(self, record: Record, known: Forwarded) -> StateMismatch:
        """Build the error for a topic into which two stages forward their watermarks."""
        first, second = (
            f"the stage that reads {writer.source}" + (f" in group {writer.group}" if writer.group else "")
            for writer in (known, forwarded_in(record))
        )
        return StateMismatch(
            f"topic {record.topic!r} must have one writer, but has watermarks from {first} and from "
            f"{second}, which would make each other's records late",
            hint="to combine topics, pass a list of raftlog.regroup(...) as the source of a new group",
        )

    def repartitioned(self, counts: dict[str, int], stored: int) -> StateMismatch:
        """Build the error for sources that have gained partitions."""
        source = max(counts, key=counts.__getitem__)
        return StateMismatch(
            f"topic {source!r} has {counts[source]} partitions, but the state of group {self._group} was "
            f"built for {stored}, so the records of one key are now spread over two partitions",
            hint=f"{self._regroup(counts)}, and {self._start_afresh()}",
        )

    def unequal_sources(self, counts: dict[str, int]) -> ConfigError:
        """Build the error for a join whose sources have different numbers of partitions."""
        most = max(counts.values())
        problem = f"the sources of a join must have the same number of partitions, got {counts}"
        # The pipeline's internal topics already exist with the old number of partitions, so the user also has
        # to start the pipeline afresh.
        if self._work.regrouped:
            return ConfigError(problem, hint=f"{self._regroup(counts)}, and {self._start_afresh()}")
        return ConfigError(problem, hint=self._regroup(name for name in counts if counts[name] < most))

    def _regroup(self, sources: Iterable[str]) -> str:
        names = [name for name in sources if name not in self._work.regrouped]
        return "pass " + " and ".join(f'raftlog.regroup("{name}") in place of "{name}"' for name in names)
