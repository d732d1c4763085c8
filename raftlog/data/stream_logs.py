"""Controls what Ray Data logs while it executes the micro-batches of ``raftlog.stream``."""

import logging
import weakref
from typing import Any, ClassVar

import ray.data

log = logging.getLogger("raftlog.client")

streams_in_batch: weakref.WeakSet[Any] = weakref.WeakSet()
"""The streams whose latest batch is being processed. The set is weak, because a loop may drop its stream."""


def _is_shown(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.WARNING or not streams_in_batch


class ActorPoolWarning:
    """An execution callback of Ray Data that warns, once per process, if a batch runs on an actor pool."""

    has_warned: ClassVar[bool] = False

    def before_execution_starts(self, executor: Any) -> None:
        """Look for an actor pool among the operators."""
        # The attribute is private to Ray. Without it, only the warning is lost.
        operators = getattr(executor, "_topology", ())
        pools = [operator.name for operator in operators if type(operator).__name__ == "ActorPoolMapOperator"]
        if pools and not ActorPoolWarning.has_warned:
            ActorPoolWarning.has_warned = True
            log.warning(
                "%s starts new actors for every micro-batch of raftlog.stream, so a model is loaded again "
                "each time: use log.process(source, sink, group, Model, batch_size=64, workers=(1, 8)), "
                "which loads it once per worker",
                pools[0],
            )

    def on_execution_step(self, executor: Any) -> None:
        """Do nothing."""

    def after_execution_succeeds(self, executor: Any) -> None:
        """Do nothing."""

    def after_execution_fails(self, executor: Any, error: Exception) -> None:
        """Do nothing."""


def prepare_batch(ds: ray.data.Dataset) -> None:
    """Keep Ray Data's routine messages about a stream's batch off the console, and warn if the batch uses an
    actor pool.

    Warnings and errors are still shown.
    """
    context: Any = ds.context
    context.enable_progress_bars = False
    context.custom_execution_callback_classes = [*context.custom_execution_callback_classes, ActorPoolWarning]
    for handler in logging.getLogger("ray.data").handlers:
        if handler.name == "console":
            handler.addFilter(_is_shown)
