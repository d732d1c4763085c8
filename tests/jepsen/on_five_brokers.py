"""Runs Jepsen against five brokers on the loopback interface, which are killed and paused while replicas
move. No controller runs, because it would move the replicas back.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

from raftlog import Log
from raftlog.errors import RaftlogError
from raftlog.security.authority import Authority
from tests.jepsen.options import Options
from tests.jepsen.verdict import Outcome
from tests.jepsen.workload import KAFKA_PORT, NoVerdict, Workload
from tests.published.control import assign
from tests.published.disk import Folder
from tests.published.machines import Machines
from tests.published.waiting import let_pass

BROKERS: Final = 5
AT_ONCE_MAX: Final = 3
"""The maximum number of brokers that are killed or paused at once. Three can cost a partition its
majority.
"""


def kill(machines: Machines, random: Random) -> None:
    _kill(machines, _some(random), random.uniform(1, 6))


def kill_all(machines: Machines, random: Random) -> None:
    _kill(machines, machines.brokers, random.uniform(0, 2))


def pause(machines: Machines, random: Random) -> None:
    brokers, lasts_s = _some(random), random.uniform(1, 10)
    machines.say(f"brokers {brokers} are paused for {lasts_s:.0f} s")
    machines.pause(*brokers)
    let_pass(lasts_s)
    machines.resume(*brokers)


def reassignment(machines: Machines, random: Random) -> None:
    """Move one replica of each partition to another broker, and choose a random preferred leader."""
    # A separate generator keeps the later faults independent of the number of partitions.
    places = Random(random.random())

    def wanted(_partition: int, held: Sequence[int]) -> list[int]:
        others = [each for each in machines.brokers if each not in held]
        chosen = [*places.sample(held, len(held) - 1), places.choice(others)] if others else held
        return places.sample(chosen, len(chosen))

    with closing(Log(machines.bootstrap)) as log:
        topics = [*log.topics(), *(each.name for each in log.describe_cluster().internal)]
    machines.say(f"the replicas of {len(topics)} topics move")
    for topic in topics:
        assign(machines.bootstrap, topic, wanted)


def _some(random: Random) -> list[int]:
    return sorted(random.sample(range(BROKERS), random.randint(1, AT_ONCE_MAX)))


def _kill(machines: Machines, brokers: Sequence[int], lasts_s: float) -> None:
    machines.say(f"brokers {list(brokers)} are killed for {lasts_s:.0f} s")
    machines.kill(*brokers)
    let_pass(lasts_s)
    _start(machines, brokers)


def _start(machines: Machines, brokers: Sequence[int]) -> None:
    for broker in brokers:
        machines.start(broker, wait=False)
    for broker in brokers:
        if not machines.is_ready(broker):
            raise NoVerdict(f"broker {broker} does not start: {machines.last_words(broker)}")


FAULTS: Final[dict[str, Callable[[Machines, Random], None]]] = {
    "kill": kill,
    "kill of all": kill_all,
    "pause": pause,
    "reassignment": reassignment,
}


def draw(random: Random) -> Iterator[str]:
    """Yield fault names forever. Each kind occurs once before any is repeated."""
    while True:
        yield from random.sample(sorted(FAULTS), len(FAULTS))


def play(folder: Path, options: Options) -> Outcome:
    done: Counter[str] = Counter()
    verdict, broken = None, []
    with closing(Machines(folder, {"kafka_port": KAFKA_PORT}, Folder, isolated=False)) as machines:
        machines.found("jepsen", BROKERS)
        machines.restart_failed()
        try:
            _start(machines, machines.brokers)
            ca_file = _require_tls(machines) if options.tls else None
            machines.say("Jepsen starts")
            with Workload(folder, options, [host.address for host in machines.hosts], ca_file) as workload:
                workload.await_begin()
                _trouble(machines, workload, options, done)
                machines.say("all is healed; then everything is read and judged")
                verdict = workload.finish()
        except NoVerdict as error:
            broken.append(str(error))
        if machines.restarts:
            broken.append(f"brokers have ended by themselves {machines.restarts} times")
    return Outcome(verdict, done, broken)


def _require_tls(machines: Machines) -> Path:
    """Require TLS on the cluster, and return the path of a file with its CA certificate."""
    with closing(Log(machines.bootstrap)) as log:
        log.alter_security({"tls": "required"})
    ca_file = machines.folder / "ca.pem"
    ca_file.write_bytes(Authority(machines.plan.secret).certificate)
    return ca_file


def _trouble(machines: Machines, workload: Workload, options: Options, done: Counter[str]) -> None:
    random = Random(options.seed)
    end = time.monotonic() + options.seconds
    for fault in draw(random):
        let_pass(random.uniform(3, 9))
        if time.monotonic() > end or not workload.runs:
            return
        try:
            FAULTS[fault](machines, random)
        except RaftlogError as error:  # The cluster may still be recovering from the previous fault.
            machines.say(f"the {fault} is not finished, and does not count: {error!r}"[:300])
        else:
            done[fault] += 1
