"""Encodes the error of one part of a request, for a response to a client or another broker."""

from raftlog.errors import Busy, DamagedData, RaftlogError, StorageFailed
from raftlog.net.rpc import WireError
from raftlog.util.wire_errors import to_wire


def wire_error(error: RaftlogError) -> WireError:
    """Convert an error for use in a response. DamagedData becomes Busy, so that the client retries while the
    data is repaired.
    """
    if isinstance(error, DamagedData):
        error = Busy(f"being repaired: {error.message}")
    return WireError(*to_wire(error))


def read_error(error: RaftlogError) -> WireError:
    """Convert the error of a failed read for sending to the client.

    Unlike :func:`wire_error`, this function turns StorageFailed into Busy, so that the client retries. A
    retry is safe, because a failed read has changed nothing.
    """
    if isinstance(error, StorageFailed):
        error = Busy(f"the broker cannot read the records now: {error.message}")
    return wire_error(error)
