"""RPCs that accept losses, and store, find and acknowledge their reports. They go to the metadata leader."""

from raftlog.model.consents import KnownLoss
from raftlog.model.losses import Loss
from raftlog.net.rpc import Empty, Request, Struct


class StoreLossRequest(Request[Empty], frozen=True):
    """Reports that a group has lost or skipped data.

    The request is not idempotent. A retry may be counted a second time, so the stored count is an upper
    bound.
    """

    group_id: str
    cause: str
    count: int

    api = 160
    response = Empty


class AcknowledgeLossesRequest(Request[Empty], frozen=True):
    """Acknowledges reports of lost or skipped data. Repeating the request changes nothing."""

    seen: dict[int, int]
    """Maps the number of each data-loss report to the count of losses that the operator has seen in it.
    Losses that were added to the report afterwards stay unacknowledged.
    """

    api = 161
    response = Empty


class AcceptLossesRequest(Request[Empty], frozen=True):
    """Stores a user's consents to losses. Repeating the request changes nothing."""

    consents: list[KnownLoss]

    api = 162
    response = Empty


class FindSkippedResponse(Struct, frozen=True):
    """The report of a group's skipped records, or None if there is none, or it has been acknowledged."""

    loss: Loss | None


class FindSkippedRequest(Request[FindSkippedResponse], frozen=True):
    """Asks whether records were deleted before a group had finished them."""

    group_id: str

    api = 163
    response = FindSkippedResponse
