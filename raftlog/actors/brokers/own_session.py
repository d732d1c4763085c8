"""Gives a broker its own session, so that a program with many busy threads cannot starve it.

Linux may divide the CPUs first between sessions, and then between the threads of each session (sched(7), "The
autogroup feature"). Ray's workers inherit the session in which Ray was started, which the user's programs
often share. A broker does nearly all of its work on one thread. Beside a hundred Kafka clients with several
threads each, that thread would get a few percent of a CPU.
"""

import logging
import os
import subprocess
import sys

logger = logging.getLogger("raftlog.actors")


def enter_own_session() -> None:
    """Make this process the leader of a new session, on Linux. A failure is only logged.

    The id of the process's group is then its process id. Ray expects that of a worker, and uses the group to
    end the worker's children.
    """
    if sys.platform != "linux" or os.getsid(0) == os.getpid():
        return
    try:
        # The leader of a process group may not start a session, so this process first joins the group of a
        # temporary child. The child exits when its input is closed.
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as child:
            os.setpgid(0, child.pid)
            try:
                os.setsid()
            except OSError:  # Another process is still in the group that this process led.
                os.setpgid(0, 0)
                raise
    except OSError as error:
        logger.info("the broker stays in Ray's session, and shares that session's CPU time: %s", error)
