"""Adapts stored progress to a changed pipeline, or rejects it if the state belongs to another one."""

from collections.abc import Callable
from itertools import islice
from typing import Final

import msgspec

from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.work.work import Work
from raftlog.errors import StateMismatch
from raftlog.model.pipeline_layout import pipeline_of
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.processing.engine.function import FUNCTION, NO_STATE
from raftlog.processing.engine.operator import Operator
from raftlog.processing.stateful_stage.advice import Advice
from raftlog.processing.stored_state.layout import InputProgress, Progress, value_of
from raftlog.processing.stored_state.store import Store
from raftlog.processing.windows.named_windows import window_in

_SAMPLED_ENTRIES: Final = 100


class StateMigration:
    """Compares the progress records of a stage with the current version of its program.

    Args:
        sources: Returns the stage's source topics.
    """

    def __init__(
        self, work: Work, operator: Operator, advice: Advice, sources: Callable[[], list[TopicView]]
    ) -> None:
        self._work = work
        self._operator = operator
        self._advice = advice
        self._sources = sources
        self.identity: Final = operator.identity_for(work.source)

    def changes_since(self, written: Progress) -> list[str]:
        """Return warnings about changes to the program that are compatible with the stored state, but affect
        the results.
        """
        changes = self._operator.changes_since(written.identity or "")
        for topic, name in self._key_functions.items():
            if (former := written.key_functions.get(topic, name)) != name:
                changes.append(self._advice.other_key_function(former, name))
        return [f"group {self._work.group}: {change}" for change in changes]

    @property
    def _key_functions(self) -> dict[str, str]:
        keyed = () if self._work.config.state is None else self._work.source
        return {topic: name for topic, name in self._work.key_functions if topic in keyed}

    def with_current_settings(
        self, stored: Progress, inputs: dict[str, InputProgress], partitions: int
    ) -> Progress:
        """Return a copy of the stored progress with these inputs, and with this pipeline's settings."""
        saved = msgspec.structs.replace(
            stored,
            partitions=partitions,
            inputs=inputs,
            feeds_table=self._work.feeds_table,
            sink=self._work.sink,
            key_functions=self._key_functions,
        )
        if self._work.config.state is not None:
            if self._work.regrouped:
                saved.partitioner = self._work.producer_config().partitioner
            saved.has_event_time = self._work.config.event_time is not None
            saved.has_window_serde = self._operator.has_window_serde
        return saved

    def remember_previous_version(
        self, saved: Progress, stored: Progress, identity: str | None, *, has_record: bool
    ) -> None:
        """Set ``saved.former`` if the pipeline's settings have changed, or clear it if they have changed
        back.

        Args:
            identity: the identity of the operator that the state now belongs to.
            has_record: whether the partition has a progress record.
        """
        owner = msgspec.structs.replace(saved.owner, identity=identity)

        # State from release 1.1 does not record which operator (function, window or join) wrote it. Assume
        # that it was the current one, so that a later change of operator can be detected.
        before = stored.owner
        if has_record and before.identity is None:
            before = msgspec.structs.replace(before, identity=self.identity)

        if owner == saved.former:
            saved.former = msgspec.UNSET
        elif saved.former is msgspec.UNSET and owner != before:
            saved.former = before

    def adapt_to_pipeline(self, written: Progress, store: Store) -> Progress:
        """Check a stored progress record against this pipeline, and return the progress to resume from. Raise
        StateMismatch if they are incompatible.
        """
        stored = self._after_reshaping(written)
        try:
            self._check_owner(stored, store)
        except StateMismatch:
            if stored.former is msgspec.UNSET:
                raise
            stored = stored.returned_to(stored.former)
            self._check_owner(stored, store)
        return stored

    def _after_reshaping(self, stored: Progress) -> Progress:
        """Adapt stored progress to a pipeline in which a ``regroup`` has been added or removed.

        The positions in source topics that the stage no longer reads are dropped. If keyed state was built
        from the old sources, the positions are kept.
        """
        gone = self._inputs_gone(stored)
        if gone and stored.former is not msgspec.UNSET:
            stored = stored.returned_to(stored.former)
        if not gone or (stored.inputs and stored.identity != NO_STATE):
            return stored

        # The stage's sources have changed. Reset its watermark, or the records of the new sources would count
        # as late.
        inputs = {name: progress for name, progress in stored.inputs.items() if name not in gone}
        return msgspec.structs.replace(
            stored,
            inputs=inputs,
            watermark=FOREVER if stored.is_drained else NEVER,
            promised=msgspec.UNSET,
            first_partitions=msgspec.UNSET,
        )

    def _inputs_gone(self, stored: Progress) -> set[str]:
        """Return the topics in which ``stored`` has a position, but which the stage no longer reads."""
        ids = {topic.name: topic.topic_id.hex() for topic in self._sources()}

        def is_gone(name: str, progress: InputProgress) -> bool:
            if pipeline_of(name):  # An internal topic may also have been recreated under the same name.
                return progress.topic_id != ids.get(name)
            return bool(self._work.stages) and name not in ids

        return {name for name, progress in stored.inputs.items() if is_gone(name, progress)}

    def _check_owner(self, stored: Progress, store: Store) -> None:
        """Raise StateMismatch if the state belongs to other sources, or to another window or join."""
        identity = self.identity
        if not stored.inputs.keys() <= set(self._work.source) and stored.identity != NO_STATE:
            raise self._advice.foreign(f"the sources {list(stored.inputs)}", f"{list(self._work.source)}")

        if stored.identity is None:  # release 1.1 has written the state
            sample = map(value_of, islice(store.entries.values(), _SAMPLED_ENTRIES))
            if not all(self._operator.adopts(value or b"") for value in sample):
                raise self._advice.foreign("another function", identity)
        elif (old := window_in(stored.identity)) and (new := window_in(identity)):
            if old != new:
                raise self._advice.foreign(old, new)
        elif stored.identity not in (identity, NO_STATE):
            # A function that no longer has state may ignore the state that it had.
            has_dropped_state = stored.identity == FUNCTION and identity == NO_STATE
            if not has_dropped_state:
                raise self._advice.foreign(_with_article(stored.identity), _with_article(identity))

    def changed_setting_error(self, stored: Progress) -> StateMismatch | None:
        """Return the error to raise if this state has timers, or None if they would keep their meaning."""
        config = self._work.config
        if config.state is None:  # the function ignores timers
            return None
        if stored.has_event_time not in (None, config.event_time is not None):
            return self._advice.other_clock(had_event_time=bool(stored.has_event_time))
        if stored.has_window_serde not in (None, self._operator.has_window_serde):
            return self._advice.other_serde(had_serde=bool(stored.has_window_serde))
        return None


def _with_article(identity: str) -> str:
    """Return an operator's identity for a message. An identity with arguments needs no article."""
    return identity if "(" in identity else f"a {identity}"
