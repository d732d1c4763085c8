"""Log time: the replicated clock by which everything in a log ages and expires.

Each entry has a *leader time* in milliseconds. This time advances only while a replica of the group is
running and measures it on its monotonic clock::

    entries     ... k               k+1 ...                          time of k+1 = time of k + 3,000
                    |--- 3,000 ms ---|
                    arrived here     this replica leads, and appends

The interval between two entries is therefore never longer than the time that has really passed: *an entry
never looks older than it is.* For the entries of one leader this holds because the leader measures the time
itself. When the next leader appends its first entry, it adds the time since it *received* the last entry,
which is later than when that entry was created. If it has restarted since, it adds the time since its start,
which is later still.

A wrong wall clock cannot make anything expire, whether it was wrong for a moment, was wrong from the start,
or was corrected while nothing ran. The price is that things may expire late. Time that no replica has
measured does not count: time in which no replica ran, and the time between the last entry and the start of
the next leader's process. For this reason, the hosts of quiesced groups periodically append an entry to
record the time.
"""


class LogTime:
    """This replica's view of log time, the replicated clock by which things expire.

    Args:
        time_ms: The leader time of the last entry, or 0 if no entry has a time yet.
        now_ms: The current monotonic time.
    """

    __slots__ = ("_since_ms", "_time_ms")

    def __init__(self, time_ms: int, now_ms: int) -> None:
        self._time_ms = time_ms
        self._since_ms = now_ms

    def on_entry_received(self, time_ms: int, now_ms: int) -> None:
        """Set the clock to ``time_ms``, the time of the newest entry received from another replica."""
        self._time_ms = time_ms
        self._since_ms = now_ms

    def at(self, now_ms: int) -> int:
        """Return the log time for an entry that is created now, or 0 if no entry has a time yet."""
        return self._time_ms and self._time_ms + now_ms - self._since_ms

    def begin(self, wall_ms: int, now_ms: int) -> int:
        """Return the current log time like :meth:`at`, but start the clock at ``wall_ms`` if no entry has a
        time yet.
        """
        if not self._time_ms:
            self.on_entry_received(wall_ms, now_ms)
        return self._time_ms + now_ms - self._since_ms
