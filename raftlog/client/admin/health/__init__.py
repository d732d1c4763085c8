"""Checks whether a cluster is healthy and, if it is not, reports what is wrong and what to do.

:func:`judge` works from descriptions alone, so that the command line and the Python API give the same result.
:func:`check` first fetches these descriptions from a cluster.

Start reading at ``rules``, which lists the rules and the module of each subject. Every rule is a function
that takes a ``Survey`` and yields ``Problem`` objects. It builds the commands in its advice with
``Survey.command``, so that they act on the cluster that was checked.
"""

from raftlog.client.admin.health.archive import (
    UNSAVED_FAILING_S,
    UNSAVED_MAX_S,
    archive_problems,
    knows_cut,
    unsaved_s,
)
from raftlog.client.admin.health.brokers import CONTROLLER_SILENT_MAX_S
from raftlog.client.admin.health.disks import DISK_FULL_MIN_S, ROOM_MIN_BYTES
from raftlog.client.admin.health.fetching import (
    Readers,
    check,
    check_deployments,
    look_at,
    readers_of,
    survey_readers,
)
from raftlog.client.admin.health.groups import (
    LOST_STALL_MAX_S,
    RUNNING_STALL_MAX_S,
    STOPPED_STALL_MAX_S,
    TROUBLE_MAX_S,
)
from raftlog.client.admin.health.queues import IDLE_S_MAX, list_dead_letters_command
from raftlog.client.admin.health.report import Health, Problem, Severity
from raftlog.client.admin.health.rules import judge
from raftlog.client.admin.health.survey import LAG_MAX
from raftlog.client.admin.health.tls import CERTIFICATE_MIN_MS, certificates

__all__ = [
    "CERTIFICATE_MIN_MS",
    "CONTROLLER_SILENT_MAX_S",
    "DISK_FULL_MIN_S",
    "IDLE_S_MAX",
    "LAG_MAX",
    "LOST_STALL_MAX_S",
    "ROOM_MIN_BYTES",
    "RUNNING_STALL_MAX_S",
    "STOPPED_STALL_MAX_S",
    "TROUBLE_MAX_S",
    "UNSAVED_FAILING_S",
    "UNSAVED_MAX_S",
    "Health",
    "Problem",
    "Readers",
    "Severity",
    "archive_problems",
    "certificates",
    "check",
    "check_deployments",
    "judge",
    "knows_cut",
    "list_dead_letters_command",
    "look_at",
    "readers_of",
    "survey_readers",
    "unsaved_s",
]
