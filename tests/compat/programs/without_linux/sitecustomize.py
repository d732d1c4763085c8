"""Imitates macOS in every Python process that has this folder in its PYTHONPATH.

It adds F_FULLFSYNC, and removes file leases and the names for files, processes and sockets that typeshed
lists for Linux but not for macOS. Each full sync appends a dot to the file that WITHOUT_LINUX names.
"""

import errno
import fcntl
import importlib
import os
import re
import resource
import select
import selectors
import socket
import sys

LACKING = {
    os: r"fdatasync|posix_fa\w+|POSIX_FADV_\w+|memfd_create|MFD_\w+|RWF_\w+|O_(DIRECT|NOATIME|PATH|TMPFILE)"
    r"|sched_\w+(affinity|param|scheduler)|copy_file_range|splice|eventfd\w*|pidfd_open|pipe2|\w+xattr",
    fcntl: r"F_[GS]ETLEASE|F_[GS]ETPIPE_SZ|F_NOTIFY",
    resource: r"prlimit|RUSAGE_THREAD",
    select: r"epoll|EPOLL\w+|POLLRDHUP",
    socket: r"TCP_(INFO|KEEPIDLE|CORK|QUICKACK|USER_TIMEOUT)|MSG_MORE|SO_PEERCRED",
}
F_FULLFSYNC = 51
OPEN_MAX = 10_240
_fcntl, _fsync, _getrlimit, _setrlimit = fcntl.fcntl, os.fsync, resource.getrlimit, resource.setrlimit
_dots = os.open(os.environ["WITHOUT_LINUX"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def is_for_ray():
    """Return False if the current call comes from raftlog, and True if it comes from Ray, psutil or
    elsewhere.

    Ray and psutil have detected Linux, so Linux's features must not be hidden from them.
    """
    frame = sys._getframe()
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package in ("ray", "psutil", "raftlog"):
            return package != "raftlog"
        frame = frame.f_back
    return True


def refuse(event, arguments):
    """An audit hook that hides /proc, /sys, /dev/shm and the Linux-only functions of the C library."""
    opens = event in ("open", "os.scandir", "os.listdir")
    if opens and str(arguments[0]).startswith(("/proc", "/sys/", "/dev/shm")) and not is_for_ray():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in ("mallopt", "prctl", "sync_file_range", "fallocate"):
        raise AttributeError(arguments[1])


def control(fd, command, *arguments):
    if command != F_FULLFSYNC:
        return _fcntl(fd, command, *arguments)
    _fsync(fd)
    return os.write(_dots, b".")


def get_limit(kind):
    soft, hard = _getrlimit(kind)
    return soft, sys.maxsize if kind == resource.RLIMIT_NOFILE else hard


def set_limit(kind, limits):
    """Imitate macOS, where the hard limit on open files is infinite but the soft limit is capped."""
    if kind == resource.RLIMIT_NOFILE:
        if limits[0] > OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        hard = _getrlimit(kind)[1]
        limits = min(limits[0], hard), hard
    _setrlimit(kind, limits)


for module, names in LACKING.items():
    for name in filter(re.compile(names).fullmatch, dir(module)):
        delattr(module, name)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
importlib.reload(selectors)  # The module has already chosen epoll.
os.process_cpu_count = os.cpu_count  # On Linux, the function calls sched_getaffinity.
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, control
resource.getrlimit, resource.setrlimit = get_limit, set_limit
set_limit(resource.RLIMIT_NOFILE, (256, sys.maxsize))
sys.addaudithook(refuse)
