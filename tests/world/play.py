"""Runs the scheduled changes and faults, then reads all topics and compares them with the clients'
histories.
"""

import time
from contextlib import suppress
from pathlib import Path

from raftlog.errors import RaftlogError
from tests.published.checker import Findings
from tests.published.history import Event, load
from tests.published.waiting import PATIENCE_S, until
from tests.world import changes, power, total_loss
from tests.world.cast import LAST
from tests.world.faults import DEPOSED, Track
from tests.world.judging import TABLE, judge
from tests.world.report import FROM_ARCHIVE, Outcome
from tests.world.timetable import Epoch, Timetable
from tests.world.world import Stuck, World

STUCK_S = 30.0
"""The timeout for the final read if the cluster is stuck."""


def play(timetable: Timetable, minutes: float, folder: Path, *, isolated: bool) -> Outcome:
    """Run a whole world, and return its outcome.

    Args:
        minutes: The time after which no further epoch starts.
        isolated: See :class:`tests.world.world.World`.
    """
    last_begin = time.monotonic() + minutes * 60
    world = World(folder, timetable.machines, isolated=isolated)
    try:
        found: dict[str, Findings] = {}
        patience_s = PATIENCE_S
        try:
            begin(world)
            live_through(world, timetable, last_begin)
            if isolated and not world.done[DEPOSED]:
                world.broken.append("no network partition has cut off a leader")
            wind_up(world)
            found = examine(world, "", patience_s)
            begin_anew(world)
        except Stuck as error:
            world.say("the world has ended:", error)
            world.say("what clients had not yet copied, done or kept by then is counted as missing")
            world.cast.kill()
            patience_s = STUCK_S
        found |= examine(world, FROM_ARCHIVE if found else "", patience_s)
        note_failed_clients(world)
        return Outcome(found, world.broken, dict(world.done))
    finally:
        world.close()


def begin(world: World) -> None:
    """Start the brokers and the clients."""
    world.begin()
    world.demand_progress("at the beginning")


def live_through(world: World, timetable: Timetable, last_begin: float) -> None:
    """Run the epochs in order.

    Args:
        last_begin: The monotonic time after which no further epoch starts. The first epoch always runs.
    """
    for number, epoch in enumerate(timetable.epochs, 1):
        if number > 1 and time.monotonic() > last_begin:
            world.say(f"no time is left for the last {len(timetable.epochs) - number + 1} epochs")
            return
        world.say(f"{number}. {epoch}")
        live(world, epoch)


def note_failed_clients(world: World) -> None:
    if failed := world.cast.failed():
        world.broken.append(f"clients have failed, see their logs: {', '.join(failed)}")


def live(world: World, epoch: Epoch) -> None:
    """Run one epoch (a cluster change with its faults). Then require that all replicas catch up and that the
    clients make progress.
    """
    world.done[epoch.change] += 1
    tracks = [Track(world, faults) for faults in epoch.tracks]
    for track in tracks:
        track.start()
    if epoch.change in changes.AFTER_FAULTS:
        end(tracks)
    changes.DO[epoch.change](world, epoch)
    end(tracks)
    world.say("  all is healed")
    when = f"after {epoch.change or 'faults'}"
    world.demand_level(when)
    world.demand_progress(when)


def end(tracks: list[Track]) -> None:
    for track in tracks:
        track.join()
    for track in tracks:
        if track.error is not None:
            raise track.error


def wind_up(world: World) -> None:
    """Stop the writers, let the other clients catch up, and stop those too. Then restart the cluster."""
    world.say("writers end, and the others catch up")
    stuck = world.cast.end(writers=True)
    world.demand("groups and queues do not catch up", lambda: not lagging(world))
    groups = [(each, topic) for each in world.log.groups() for topic in topics_of(world, each)]
    world.history.note("caught up", groups=groups)
    stuck += world.cast.end(writers=False)
    if stuck:
        world.broken.append(f"{', '.join(stuck)} do not end")
    world.say("the cluster is stopped and started")
    power.stop_all(world)
    power.start_all(world, "at the end")
    world.demand_level("at the end")


def begin_anew(world: World) -> None:
    """Wait until the archive has everything, then destroy all disks and restore the cluster from it."""
    world.say("all disks are lost")
    ended = world.history.now()
    world.demand(
        "the archive does not get the last records", lambda: world.demand_saved("at the end") > ended
    )
    total_loss.lose_all(world)
    total_loss.go_on(world, len(world.present))
    world.demand_level("after the last loss of all disks")


def examine(world: World, where: str, patience_s: float) -> dict[str, Findings]:
    """Read all topics, and compare them with the clients' histories."""
    world.say(f"everything is read{where}")
    last = read_all(world, patience_s)
    found = judge(world.cast.events(), load(world.folder / "world.jsonl"), last)
    return {f"{name}{where}": each for name, each in found.items()}


def topics_of(world: World, group: str) -> set[str]:
    return {each.topic for each in world.log.describe_group(group).offsets}


def lagging(world: World) -> list[str]:
    """Return the groups that have lag and the queues that have unfinished tasks."""
    found = []
    for name in world.log.groups():
        if any(each.lag for each in world.log.describe_group(name).offsets):
            found.append(name)
    for topic, group in (("tasks", "workers"), ("shared", "shared")):
        with world.log.queue(topic, group=group) as queue:
            if queue.size():
                found.append(topic)
    return found


def read_all(world: World, patience_s: float) -> dict[str, list[Event]]:
    """Read every topic from the start, each with a new client.

    Args:
        patience_s: The timeout. If the cluster is not running, nothing is read.
    """
    names: list[str] = []

    def list_topics() -> bool:
        with suppress(RaftlogError):
            names[:] = world.log.topics()
        return bool(names)

    until(list_topics, patience_s)
    readers = {
        name: world.cast.start(
            f"{LAST}{name}.{world.history.now():.0f}",
            "keyed_clients.last_reader" if name == TABLE else "plain_clients.last_reader",
            topic=name,
        )
        for name in names
        if name != "again"  # Skip the topic that a client keeps deleting and recreating.
    }
    until(lambda: not any(each.runs for each in readers.values()), patience_s)
    for reader in readers.values():
        reader.kill()
    return {name: reader.events() for name, reader in readers.items()}
