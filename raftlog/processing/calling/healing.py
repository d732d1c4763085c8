"""Replaces a worker of ``log.process`` whose calls have only failed for a minute.

A dead connection or a sticky error of a GPU fails every later call of its object or process. No error is
recognised for that, because a needless replacement only costs time.
"""

import asyncio
import logging
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Final

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.failure_streak import NeedsNewProcess
from raftlog.client.work.runner import release_frames
from raftlog.client.work.work import Work
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.caller import Caller
from raftlog.processing.failures.failure_policy import FailurePolicy
from raftlog.processing.failures.failure_report import FailureReport, reason_of
from raftlog.util.backoff import FIRST_TASK_DELAY_S, backoff_s

log = logging.getLogger("raftlog.client")


class Healer:
    """Gives one worker a new object, or ends the worker so that it gets a new process.

    Args:
        on_ended: called when a replacement has ended, with the error that stops the worker or with None.
    """

    def __init__(
        self,
        work: Work,
        caller: Caller,
        policy: FailurePolicy,
        report: FailureReport,
        random: Random,
        on_ended: Callable[[ProcessingFailed | None], None],
    ) -> None:
        self._work: Final = work
        self._caller: Final = caller
        self._policy: Final = policy
        self._report: Final = report
        self._random: Final = random
        self._on_ended: Final = on_ended
        self._gets_new_process = False
        self._ask_for_process: Callable[[str], None] | None = None
        self._task: asyncio.Task[None] | None = None
        policy.is_replaceable = caller.is_class

    @property
    def is_replacing(self) -> bool:
        """Whether the user's class is being closed or constructed."""
        return self._task is not None

    def use_new_processes(self) -> None:
        """Replace the whole process from now on. The worker ends with NeedsNewProcess for that."""
        self._gets_new_process = self._policy.is_replaceable = True

    def ask_for_new_processes(self, ask: Callable[[str], None]) -> None:
        """Call ``ask`` with the reason instead of replacing anything. The worker continues meanwhile."""
        self._ask_for_process = ask
        self._policy.is_replaceable = True

    def replace(self) -> None:
        """Begin the replacement. No call may be running."""
        self._policy.note_replaced()
        problem = f"all calls of a worker keep failing, most recently with {self._report.last_error()}"
        if self._ask_for_process is not None:
            self._ask_for_process(problem)
            self._on_ended(None)
            return
        if self._gets_new_process:
            self._on_ended(NeedsNewProcess(problem, hint="", topic=None, partition=None, offset=None))
            return
        log.warning("group %s: constructing the class again, because %s", self._work.group, problem)
        self._task = asyncio.create_task(self._construct_again())

    def cancel(self) -> None:
        """Stop waiting for the new object."""
        if self._task is not None:
            self._task.cancel()

    async def _construct_again(self) -> None:
        """Close and release the user's object, and construct another until that succeeds."""
        clock = asyncio.get_running_loop().time
        await self._caller.unload()

        stop_error = None
        for failures in count(1):
            try:
                await self._caller.load()
            except Exception as error:  # noqa: BLE001  the constructor is user code, and may raise anything
                self._report.note_error(reason_of(error), clock())
                release_frames(error)
                if self._work.until_end and clock() >= self._policy.streak.give_up_at:
                    stop_error = self._report.constructor_error(error)
                    break
                log.warning(
                    "group %s: the constructor has failed, and will be called again: %s",
                    self._work.group,
                    format_error(error),
                )
            else:
                break
            await asyncio.sleep(backoff_s(failures, FIRST_TASK_DELAY_S, self._random))

        self._task = None
        self._on_ended(stop_error)
