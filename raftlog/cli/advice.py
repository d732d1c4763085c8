"""Adapts error messages to the command line, so that hints name commands and options, not Python calls."""

from __future__ import annotations

import re
from typing import Final

from raftlog import errors
from raftlog.errors import RaftlogError
from raftlog.telemetry.visible import shell_command

_ADVICE: Final[dict[type[RaftlogError], str]] = {
    errors.UnknownTopic: "create it with `raftlog topics create`; `raftlog topics list` shows what exists",
    errors.TopicExists: "--exist-ok accepts it",
    errors.UnknownGroup: "`raftlog groups list` shows those that exist",
    errors.UnknownQueue: "`raftlog queues list` shows those that exist",
    errors.UnknownUser: "`raftlog users list` shows those that exist",
    errors.UserExists: "`raftlog users passwd` gives it another password",
    errors.DeserializationError: "--from continues after it",
    errors.LogTruncated: "--from continues there",
    errors.NotRunning: "start one with `raftlog start`",
    errors.ClusterInUse: "close them, or use --force",
    errors.AlreadyRunning: "`raftlog shutdown` stops it; --cluster gives the new one another name",
    errors.DataNotFound: "--data-dir names the present directory; --archive goes on from an archive; --new "
    "starts an empty cluster",
    errors.ArchiveInUse: "--take-over goes on with these disks all the same",
    errors.ArchiveTaken: "--take-over goes on with these disks all the same",
    errors.DataNotNew: "name another directory with --data-dir, or move this data away",
    errors.InvalidTransaction: "`raftlog transactions abort` ends it",
    errors.TransactionTimedOut: "do its work again",
    errors.CommitInDoubt: "`raftlog transactions list` shows whether it was committed",
    errors.UnknownTransactionalId: "`raftlog transactions list --all` shows those that exist",
}
"""Command-line hints by error class. Classes that are not listed keep their own hints, which do not mention
Python.
"""
_WORDS: Final = (
    (re.compile(r"connects with transport='actor'"), "sets RAFTLOG_TRANSPORT=actor"),
    (
        re.compile(r"give user= and password=, or token="),
        "name the user with --user, and set RAFTLOG_PASSWORD or RAFTLOG_TOKEN",
    ),
    # The \b stops the pattern from being retried at every letter of a long word.
    (re.compile(r"\b\w+=True \((--[\w-]+)\)"), r"\1"),
    (re.compile(r"\bmove_archive=\S+ \((--move-archive \S+)\)"), r"\1"),
    (re.compile(r"log\.create_topic takes (\w+)="), r"`raftlog topics create` takes --\1"),
    (re.compile(r"(--\w+)_(\w+)"), r"\1-\2"),
)


def for_shell(error: BaseException) -> str:
    """Format an error as one line for the command line: what happened, followed by a hint on what to do."""
    if not isinstance(error, RaftlogError):
        return " ".join(f"{type(error).__name__}: {error}".split())
    text = _in_words_of_shell(error.message)
    hint = error.hint
    if isinstance(error, errors.CorruptBatch) and "next_offset" in error.details:
        go_on = shell_command(
            "raftlog consume", error.topic, partition=error.partition, from_=error.next_offset
        )
        hint = f"{go_on} continues after them; --skip-unreadable leaves out all such batches"
    # A hint that was given for this specific error is kept; only the class's default hint is replaced.
    elif "hint" not in error.details:
        hint = _ADVICE.get(type(error), hint)
    elif "(--" in hint:  # The hint names both a Python argument and its command-line option.
        hint = _in_words_of_shell(hint)
    return " ".join((f"{text} ({hint})" if hint else text).split())


def _in_words_of_shell(text: str) -> str:
    for pattern, words in _WORDS:
        text = pattern.sub(words, text)
    return text
