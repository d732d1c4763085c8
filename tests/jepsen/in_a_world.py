"""Runs Jepsen's clients against a cluster of :mod:`tests.world`, alongside that package's own clients.

The cluster must make progress after each phase of faults (epoch). Only Jepsen's history is checked here. To
check the other clients' histories, run ``python -m tests.world``.
"""

import time
from contextlib import closing
from pathlib import Path
from typing import Final

from tests.jepsen.options import Options
from tests.jepsen.verdict import Outcome
from tests.jepsen.workload import NoVerdict, Workload
from tests.world.play import begin, live_through, note_failed_clients
from tests.world.timetable import CHANGES, END_S, draw
from tests.world.world import Stuck, World

JUDGED: Final = frozenset(CHANGES) - {"total loss"}
"""The cluster changes that a Jepsen run may include. The loss of all disks is excluded, because it may lose
the last seconds of data, and Jepsen allows no loss.
"""


def play(folder: Path, options: Options) -> Outcome:
    timetable = draw(options.seed, (options.seconds + END_S) / 60, JUDGED)
    print(f"seed {options.seed}: {timetable}\n", flush=True)
    verdict = None
    with closing(World(folder, timetable.machines, isolated=options.isolated)) as world:
        try:
            begin(world)
            world.say("Jepsen starts")
            with Workload(folder, options, [host.address for host in world.machines.hosts]) as workload:
                workload.await_begin()
                try:
                    live_through(world, timetable, time.monotonic() + options.seconds)
                # Continue to the verdict, because Jepsen's history may show the cause.
                except Stuck as error:
                    world.say("the world has ended:", error)
                note_failed_clients(world)
                world.cast.kill()
                world.say("everything is read and judged")
                verdict = workload.finish()
        except Stuck as error:
            world.say("the world does not begin:", error)
        except NoVerdict as error:
            world.broken.append(str(error))
    return Outcome(verdict, world.done, world.broken)
