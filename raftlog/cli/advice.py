"""Adapts error messages to the command line, so that hints name commands and options, not Python calls."""

import os
import re
from functools import partial
from typing import Final

from raftlog import errors
from raftlog.errors import RaftlogError
from raftlog.util.commands import UNKNOWN_CLUSTER, fill_in_cluster, shell_command
from raftlog.util.visible import redact_address

_cluster = UNKNOWN_CLUSTER
"""The value of ``--cluster`` in the running command. Some commands, such as ``verify``, lack this option."""
_unnamed_command: Final = partial(shell_command, cluster=UNKNOWN_CLUSTER)

_SHELL_HINTS: Final[dict[type[RaftlogError], str]] = {
    errors.UnknownTopic: f"create it with {_unnamed_command('raftlog topics create')}; "
    f"{_unnamed_command('raftlog topics list')} shows all topics",
    errors.TopicExists: "pass --exist-ok to accept an existing topic",
    errors.UnknownGroup: f"{_unnamed_command('raftlog groups list')} shows the existing groups",
    errors.UnknownQueue: f"{_unnamed_command('raftlog queues list')} shows the existing queues",
    errors.UnknownUser: f"{_unnamed_command('raftlog users list')} shows the existing users",
    errors.UserExists: f"use {_unnamed_command('raftlog users passwd')} to change the password",
    errors.DeserializationError: "use --from to continue after this record",
    errors.LogTruncated: "use --from to continue from the new end of the log",
    errors.NotRunning: f"start one with {_unnamed_command('raftlog start')}",
    errors.ClusterInUse: "close the clients, or use --force",
    errors.AlreadyRunning: f"stop it with {_unnamed_command('raftlog shutdown')}, or choose another name "
    "with --cluster",
    errors.DataNotFound: f"run {_unnamed_command('raftlog start')}, and pass the data's current "
    "location with --data-dir, restore from an archive with --archive, or start an empty cluster with --new",
    errors.ArchiveInUse: "use another folder; if that cluster is gone, start or restore with --take-over",
    errors.ArchiveTaken: f"{_unnamed_command('raftlog start --take-over')} starts from these disks anyway",
    errors.DataNotNew: "choose another directory with --data-dir, or move the existing data away",
    errors.DeployInProgress: "wait until that has ended; --replace abandons a deploy that is in progress",
    errors.InvalidTransaction: f"abort it with {_unnamed_command('raftlog transactions abort')}",
    errors.StaleMember: "the group has moved on without this member, so run the command again",
    errors.TransactionAborted: "repeat the work in a new transaction",
    errors.TransactionTimedOut: "repeat the work in a new transaction",
    errors.CommitInDoubt: f"{_unnamed_command('raftlog transactions list')} shows whether it was committed",
    errors.UnknownTransactionalId: f"{_unnamed_command('raftlog transactions list --all')} shows the "
    "existing transactional ids",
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
    (
        re.compile(r"log\.create_topic takes (\w+)="),
        _unnamed_command("raftlog topics create") + r" takes --\1",
    ),
    (re.compile(r"( takes --\w+)_(\w+)"), r"\1-\2"),
)


def remember_cluster(name: str) -> str:
    """Store the value of ``--cluster`` for use in suggested commands, and return it unchanged.

    Typer calls this function when it parses the option.
    """
    global _cluster
    _cluster = name
    return name


def suggest(command: str, /, *arguments: object, **options: object) -> str:
    """Format a command to suggest to the user, for the same cluster as the current command.

    See ``shell_command`` for the arguments.
    """
    return shell_command(command, *arguments, cluster=_addressed_cluster(), **options)


def _addressed_cluster() -> str:
    # If the user passed --servers, its value is in RAFTLOG_SERVERS, and takes precedence over the cluster's
    # name.
    return redact_address(os.environ.get("RAFTLOG_SERVERS", "")) or _cluster


def format_error_for_shell(error: BaseException) -> str:
    """Format an error as one line for the command line: what happened, followed by a hint on what to do."""
    if not isinstance(error, RaftlogError):
        return " ".join(f"{type(error).__name__}: {error}".split())

    text = _rewrite_for_shell(error.message)
    hint = error.hint
    # The error says where the unreadable batch ends, so the hint can give the exact command to continue.
    if isinstance(error, errors.CorruptBatch) and "next_offset" in error.details:
        resume_command = suggest(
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

    # Join the message into one line, but leave the spaces within each line alone. Collapsing repeated spaces
    # could change a quoted name in a suggested command.
    lines = (f"{text} ({hint})" if hint else text).splitlines()
    one_line = " ".join(line.strip() for line in lines if line.strip())
    return fill_in_cluster(one_line, _addressed_cluster())


def _rewrite_for_shell(text: str) -> str:
    for pattern, replacement in _SHELL_REWRITES:
        text = pattern.sub(replacement, text)
    return text
