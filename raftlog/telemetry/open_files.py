"""Counts the open files of this process."""

import errno
import os
import resource


def open_files_and_limit() -> tuple[int, int]:
    """Return the number of open file descriptors, which includes sockets, and the limit on that number."""
    limit, _hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        # The listing includes the descriptor that reads the directory.
        return len(os.listdir("/dev/fd")) - 1, limit
    except OSError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE):
            raise
        # Listing /dev/fd needs a file descriptor itself. The listing failed because no descriptor is left, so
        # report that the number of open files has reached the limit.
        return limit, limit
