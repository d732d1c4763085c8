"""Shuts the cluster down before a new major version is installed, or exits with the reason why it cannot.

This script runs with the previous major version of raftlog, so it must not use anything newer.
"""

from __future__ import annotations

import os
import sys

import raftlog
from raftlog.actors.ray_connection import attach_ray

if __name__ == "__main__":
    try:
        # Otherwise, Ray would print its autoscaler's log as a dozen tracebacks above the reason.
        attach_ray(log_to_driver=False)
        raftlog.shutdown(os.environ.get("RAFTLOG_CLUSTER", "default"))
    except raftlog.errors.NotRunning:
        pass  # An earlier `ray up` has already stopped the cluster, or Ray is down on the head.
    except raftlog.errors.RaftlogError as error:
        sys.exit(str(error))
