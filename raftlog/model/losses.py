"""Defines the reports of lost or skipped data that the metadata keeps until an operator acknowledges them.

A *loss* is damage that has already happened and leaves no other trace: skipped records, or wrong values in a
table. Other problems describe a present condition. They are never stored, so they disappear from the health
report when the condition ends.
"""

from typing import Final

import msgspec

from raftlog.model.table_findings import KINDS as TABLE_FINDINGS
from raftlog.util.commands import shell_command

SKIPPED: Final = "skipped"
CAUSES: Final = (SKIPPED, *TABLE_FINDINGS)
DAMAGED: Final = "damaged"
"""The cause of a report about a partition's lost records, which only brokers store. In place of a group, such
a report has a sentence that begins with the partition's name, such as "orders[0]".
"""
OTHER_GROUPS: Final = ""
"""A placeholder group name. Once the limit on stored data-loss reports is reached, the losses of any further
consumer groups are reported together under this name.
"""


def recovery_advice(topic: str, cluster: str) -> str:
    """Return the advice for getting back records that were deleted from a topic which still exists."""
    points = shell_command("raftlog archive points", topic=topic, cluster=cluster)
    restore = shell_command("raftlog topics restore", topic, from_="POINT", cluster=cluster)
    return (
        "if the cluster has an archive, you can get the records back: find the last point before their "
        f"deletion with {points}, and run {restore}, which lists the steps"
    )


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """A report of lost or skipped data. It adds up all losses of one consumer group that have the
    same cause.
    """

    number: int
    """The number that identifies this report. Numbers are never reused."""
    cause: str
    group: str
    start_ms: int
    """The wall-clock time of the first loss."""
    total: int
    """The size of the loss so far, which never decreases.

    If ``cause`` is SKIPPED, this counts the skipped records. Every other cause is a warning that a table may
    have wrong values, and this then counts the warnings.
    """
    acknowledged: int = 0
    """The highest value of ``total`` that an operator has acknowledged. The report is removed once this value
    equals ``total``.
    """

    @property
    def damaged_topic(self) -> str:
        """The topic in a report of damaged records, or an empty string if the report names none."""
        # The metadata stores such a report as a sentence that begins with a partition, such as "orders[2]".
        return self.group.partition("[")[0] if self.cause == DAMAGED else ""
