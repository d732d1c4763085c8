"""Carries the reports of a deployed program to the deployment supervisor.

A process that is attached to Ray calls the supervisor directly. Any other process starts this module as a
*relay*, and exchanges lines of JSON with it. The process cannot simply attach: a forked child cannot use Ray
at all, and a program may still want to call ``ray.init`` with arguments of its own.
"""

import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import Any, Final

import msgspec

from raftlog.client.work.protocol import VARIABLE, Instruction, ProgramReport

_TIMEOUT_S: Final = 5.0


class SupervisorLink:
    """Sends the reports of one process, one at a time.

    Args:
        cluster: The name of the raftlog cluster.
        may_use_own_ray: False in a forked child, in which Ray only appears to be initialised.
    """

    def __init__(self, cluster: str, *, may_use_own_ray: bool) -> None:
        self._cluster = cluster
        self._may_use_own_ray = may_use_own_ray
        self._actor: Any = None
        self._relay: subprocess.Popen[bytes] | None = None

    def send(self, report: ProgramReport) -> Instruction | None:
        """Send a report, and return the supervisor's instruction, or None if it does not respond."""
        # The module may be absent, or another thread may be in the middle of importing it.
        is_initialized = getattr(sys.modules.get("ray"), "is_initialized", None)
        if not (self._may_use_own_ray and is_initialized is not None and is_initialized()):
            self._actor = None  # a handle does not survive ``ray.shutdown``
            return self._send_through_relay(report)
        self._close_relay()
        return self._call(report)

    def _call(self, report: ProgramReport) -> Instruction | None:
        import ray

        from raftlog.actors.options import NAMESPACE, supervisor_name

        try:
            self._actor = self._actor or ray.get_actor(supervisor_name(self._cluster), namespace=NAMESPACE)
            instruction: Instruction = ray.get(self._actor.call.remote("report", report), timeout=_TIMEOUT_S)
        except ValueError, ray.exceptions.RayError:  # ValueError means that no actor has this name
            self._actor = None
            return None
        return instruction

    def _send_through_relay(self, report: ProgramReport) -> Instruction | None:
        """Send a report through the relay, and return the supervisor's instruction, or None if there is no
        response.

        The relay is a subprocess that attaches to Ray on behalf of this process. It is started on first use,
        and reads and writes one line of JSON for each report.
        """
        if self._relay is None:
            self._relay = self._start_relay()

        assert self._relay.stdin is not None, "the relay was started with pipes"
        assert self._relay.stdout is not None, "the relay was started with pipes"
        try:
            self._relay.stdin.write(msgspec.json.encode(report) + b"\n")
            self._relay.stdin.flush()
            instruction: Instruction | None = msgspec.json.decode(
                self._relay.stdout.readline(), type=Instruction | None
            )
        except OSError, msgspec.DecodeError:  # the relay has died, and its error is in the job's output
            self._close_relay()
            return None
        return instruction

    def _start_relay(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            # With -P, a file in the working directory cannot replace a module that the relay imports.
            [sys.executable, "-P", "-m", __name__, self._cluster],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            # VARIABLE marks a process as a deployed program, which the relay is not.
            env={name: value for name, value in os.environ.items() if name != VARIABLE},
            # This subprocess forwards the deployed program's reports to the supervisor. Give it its own
            # session, so that it survives a signal to the program's process group.
            start_new_session=True,
        )

    def _close_relay(self) -> None:
        relay = self._relay
        self._relay = None
        if relay is not None:
            relay.kill()
            with suppress(OSError), relay:  # closes the pipes, and waits
                pass


def _relay(cluster: str) -> None:
    responses = os.fdopen(os.dup(1), "wb", buffering=0)
    os.dup2(2, 1)  # Ray prints to stdout, too
    import ray

    from raftlog.actors import uv_hook

    with uv_hook.turned_off():  # This process only calls the supervisor.
        ray.init(address="auto", logging_level=logging.ERROR, log_to_driver=False)
    # When Ray stops a job, it sends SIGTERM to all the job's processes. This process ignores the signal,
    # because it still has to forward the deployed program's last report to the supervisor. It exits when its
    # stdin closes.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    link = SupervisorLink(cluster, may_use_own_ray=True)
    with suppress(BrokenPipeError):
        for line in sys.stdin.buffer:
            instruction = link.send(msgspec.json.decode(line, type=ProgramReport))
            responses.write(msgspec.json.encode(instruction) + b"\n")


if __name__ == "__main__":
    _relay(sys.argv[1])
