"""Shows the preview of a change, asks for a confirmation, and makes the change that was shown."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from raftlog.cli.questions import ask
from raftlog.cli.restoring import with_restore_point
from raftlog.cli.session import say
from raftlog.errors import ConfigError

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.previews.preview import Preview


def confirm_and_apply[T](
    log: Log,
    make_preview: Callable[[], Coroutine[Any, Any, Preview[T]]],
    question: str,
    *,
    asks: bool,
    during: AbstractContextManager[object] | None = None,
) -> T:
    """Make a change. If ``asks`` is True, first show its preview and ask the question.

    The context manager ``during`` is active while the change is made.

    Raises:
        ConfigError: The preview no longer held when the user answered, and nothing was changed.
    """
    from raftlog.client.admin.previews.preview import check_unchanged

    preview = log._call(make_preview())
    if asks and preview.obstacle:  # Without a question, the change itself is rejected.
        raise ConfigError(preview.obstacle)
    if asks and preview.says:
        say(preview.says)
    for warning in preview.warnings:
        say(f"warning: {warning}")
    if asks:
        ask(question)

    # This runs again after a second question, if no restore point can be taken.
    def apply(require_point: bool) -> T:
        if asks:
            check_unchanged(preview.basis, log._call(make_preview()).basis)
        return log._call(preview.apply(require_point))

    with during or nullcontext():
        return with_restore_point(apply, asks=asks)
