"""Adapts error messages to the command line, so that hints name commands and options, not Python calls."""

from __future__ import annotations

import re
from typing import Final

from raftlog import errors
from raftlog.errors import RaftlogError
from raftlog.util.visible import shell_command

_SHELL_HINTS: Final[dict[type[RaftlogError], str]] = {
    errors.UnknownTopic: "create it with `raftlog topics create`; `raftlog topics list` shows all topics",
    errors.TopicExists: "pass --exist-ok to accept an existing topic",
    errors.UnknownGroup: "`raftlog groups list` shows the existing groups",
    errors.UnknownQueue: "`raftlog queues list` shows the existing queues",
    errors.UnknownUser: "`raftlog users list` shows the existing users",
    errors.UserExists: "use `raftlog users passwd` to change the password",
    errors.DeserializationError: "use --from to continue after this record",
    errors.LogTruncated: "use --from to continue from the new end of the log",
    errors.NotRunning: "start one with `raftlog start`",
    errors.ClusterInUse: "close the clients, or use --force",
    errors.AlreadyRunning: "stop it with `raftlog shutdown`, or choose another name with --cluster",
    errors.DataNotFound: "pass the data's current location with --data-dir, restore from an archive with "
    "--archive, or start an empty cluster with --new",
    errors.ArchiveInUse: "pass --take-over to start from these disks anyway",
    errors.ArchiveTaken: "pass --take-over to start from these disks anyway",
    errors.DataNotNew: "choose another directory with --data-dir, or move the existing data away",
    errors.DeployInProgress: "wait until that has ended; --replace abandons a deploy that is in progress",
    errors.InvalidTransaction: "abort it with `raftlog transactions abort`",
    errors.TransactionTimedOut: "repeat the work in a new transaction",
    errors.CommitInDoubt: "`raftlog transactions list` shows whether it was committed",
    errors.UnknownTransactionalId: "`raftlog transactions list --all` shows the existing transactional ids",
}
"""Maps an error class to the hint that the command line prints instead of the class's default hint. The other
classes keep their default hints, which do not mention Python.
"""
_SHELL_REWRITES: Final = (
    (re.compile(r"connect with transport='actor'"), "set RAFTLOG_TRANSPORT=actor"),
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


def format_error_for_shell(error: BaseException) -> str:
    """Format an error as one line for the command line: what happened, followed by a hint on what to do."""
    if not isinstance(error, RaftlogError):
        return " ".join(f"{type(error).__name__}: {error}".split())
    text = _rewrite_for_shell(error.message)
    hint = error.hint
    if isinstance(error, errors.CorruptBatch) and "next_offset" in error.details:
        resume_command = shell_command(
            "raftlog consume", error.topic, partition=error.partition, from_=error.next_offset
        )
        hint = (
            f"run {resume_command} to continue after these records, or pass --skip-unreadable to skip all "
            "unreadable batches"
        )
    # A hint that was given for this specific error is kept; only the class's default hint is replaced.
    elif "hint" not in error.details:
        hint = _SHELL_HINTS.get(type(error), hint)
    elif "(--" in hint:  # The hint names a Python argument and its command-line option. Keep only the option.
        hint = _rewrite_for_shell(hint)
    return " ".join((f"{text} ({hint})" if hint else text).split())


def _rewrite_for_shell(text: str) -> str:
    for pattern, words in _SHELL_REWRITES:
        text = pattern.sub(words, text)
    return text
