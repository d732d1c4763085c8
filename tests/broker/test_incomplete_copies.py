"""A file is missing from the copy of a stopped broker's directory, or is truncated.

``verify`` must fail wherever a start does, and no start may destroy what the complete copy would have had.
"""

import random
import re
from contextlib import closing
from functools import cache

import pytest
from msgspec.structs import replace

from raftlog import aio
from raftlog.broker.bootstrap.founding import found
from raftlog.errors import DataDirError
from raftlog.storage.identity import IDENTITY_PATH, parse_identity, store_identity
from raftlog.storage.outdated import OUTDATED_PATH
from raftlog.storage.verify import Outcome, Problem, verify
from simulator.environment.disk import CrashMode, SimDisk, replay
from simulator.environment.sim_cluster import SimCluster, broker_name

Files = dict[str, bytes]
SEED = 1
STARTS = 3
RECORDS = {"plain": 60, "compacted": 60, "small": 5}
"""The number of records in each topic. Those of "small" are only in the journal."""

KINDS = {
    "identity": r"IDENTITY",
    "manifest": r"MANIFEST",
    "reserve": r"RESERVE",
    "scrub state": r"SCRUB",
    "journal": r"journal/.*",
    "segment": r"replicas/.*\.seg",
    "index": r"replicas/.*\.idx",
    "snapshot": r"replicas/.*\.snap",
    "volume": r"replicas/.*\.vol",
    "volume list": r"replicas/.*/VOLUMES",
}


def ask(cluster: SimCluster, use):
    async def work():
        log = aio.Log(cluster.bootstrap, lambda _: cluster.client("client"))
        try:
            return await use(log)
        finally:
            await log.close()

    return cluster.run(work(), node="client")


def write(cluster: SimCluster, topic: str, sizes: list[int], **config: object) -> None:
    async def work(log: aio.Log) -> None:
        await log.create_topic(topic, partitions=1, config={"segment_bytes": 64 << 10, **config})
        async with log.producer(linger_ms=0, compression="none") as producer:
            for number in range(RECORDS[topic]):
                await (await producer.send(topic, bytes(sizes[number % len(sizes)]), key=b"%d" % number))

    ask(cluster, work)


def count_records(cluster: SimCluster) -> dict[str, int]:
    async def work(log: aio.Log) -> dict[str, int]:
        counts = {}
        for topic in RECORDS:
            async with log.consumer(topic) as consumer:
                counts[topic] = len({record.key async for record in consumer.records(until="end")})
        return counts

    return ask(cluster, work)


def files_of(disk: SimDisk) -> Files:
    return {path: disk.content(path) for path in disk.paths()}


def new_cluster(brokers: int) -> SimCluster:
    cluster = SimCluster(SEED, brokers)
    cluster.loop.on_step = None  # The invariants would report the files that the tests take away.
    return cluster


@cache
def stopped_brokers(brokers: int = 1) -> list[Files]:
    """Return the files of each broker of a cluster that was shut down cleanly."""
    with closing(new_cluster(brokers)) as cluster:
        cluster.start()
        write(cluster, "compacted", [4000], cleanup_policy="compact")
        cluster.loop.run_for(60)
        write(cluster, "plain", [7000, 7000, 7000, 20_000])
        write(cluster, "small", [10])
        for broker_id in range(brokers):
            cluster.stop_broker(broker_id)

        # After a restart, the journal has several files that are needed.
        cluster.start_all()
        cluster.loop.run_for(5)
        for broker_id in range(brokers):
            cluster.stop_broker(broker_id)
        return [files_of(disk) for disk in cluster.disks.values()]


class Copy:
    """A cluster on copies of the stopped brokers' directories, in which broker 0 has ``files``."""

    def __init__(self, files: Files, brokers: int = 1) -> None:
        self.cluster = new_cluster(brokers)
        for broker_id, content in enumerate([files, *stopped_brokers(brokers)[1:]]):
            for path, data in content.items():
                self.cluster.disks[broker_id].put(path, data)

    def close(self) -> None:
        self.cluster.close()

    @property
    def disk(self) -> SimDisk:
        return self.cluster.disks[0]

    def problems(self) -> list[Problem]:
        return self.cluster.run(verify(self.disk.copy())).problems

    def start(self) -> bool:
        """Start broker 0 as its host would, and return whether it runs."""
        cluster = self.cluster
        try:
            cluster.run(found(self.disk, cluster.plan, 0))
            cluster.start_broker(0)
        except DataDirError:
            return False
        cluster.run(cluster.brokers[0].ready(), node=broker_name(0))
        return True


def paths_of(kind: str, files: Files) -> list[str]:
    """Return the first three files of a kind, which belong to different replicas, and the last one."""
    paths = [path for path in files if re.fullmatch(KINDS[kind], path)]
    assert paths, f"the directory has no {kind}"
    return sorted({*paths[:3], paths[-1]})


def without(files: Files, *paths: str) -> Files:
    return {path: data for path, data in files.items() if path not in paths}


def test_the_table_has_every_kind_of_file() -> None:
    known = "|".join(KINDS.values())
    assert [path for path in stopped_brokers()[0] if not re.fullmatch(known, path)] == []


@pytest.mark.quick_cases("manifest-removed")
@pytest.mark.parametrize("fault", ["removed", "truncated", "emptied"])
@pytest.mark.parametrize("kind", KINDS)
def test_verify_fails_wherever_a_start_does_and_rejected_starts_destroy_nothing(
    kind: str, fault: str
) -> None:
    (files,) = stopped_brokers()
    for path in paths_of(kind, files):
        remains = {
            "removed": {},
            "truncated": {path: files[path][: len(files[path]) // 4]},
            "emptied": {path: b""},
        }
        with closing(Copy(without(files, path) | remains[fault])) as copy:
            problems = copy.problems()
            if copy.start():
                assert all(problem.outcome is not Outcome.STOP for problem in problems), path
                assert problems or count_records(copy.cluster) == RECORDS, path
                continue

            assert problems, path
            assert not any(copy.start() for _ in range(STARTS - 1)), path
            copy.disk.put(path, files[path])
            assert copy.problems() == [], path
            assert copy.start(), path
            assert count_records(copy.cluster) == RECORDS, path


@pytest.mark.slow
@pytest.mark.parametrize(
    "left_out",
    [
        r"MANIFEST|journal/.*",
        r"MANIFEST|journal/.*|replicas/.*",
        r"IDENTITY|MANIFEST",
        r"journal/.*",
        r"journal/0*[23]\.log",
        r"replicas/.*",
        r"replicas/1/.*|.*/VOLUMES",
    ],
)
def test_a_copy_that_lacks_several_files_can_be_finished_after_rejected_starts(left_out: str) -> None:
    (files,) = stopped_brokers()
    late = [path for path in files if re.fullmatch(left_out, path)]
    with closing(Copy(without(files, *late))) as copy:
        assert copy.problems()
        assert not any(copy.start() for _ in range(STARTS))

        for path in late:
            copy.disk.put(path, files[path])
        assert copy.start()
        assert count_records(copy.cluster) == RECORDS


@pytest.mark.slow
def test_volumes_survive_the_loss_of_their_list() -> None:
    (files,) = stopped_brokers()
    with closing(Copy(without(files, *paths_of("volume list", files)))) as copy:
        assert [problem.outcome for problem in copy.problems()] == [Outcome.REPAIR]
        assert copy.start()
        assert count_records(copy.cluster) == RECORDS


def test_verify_fails_for_a_directory_that_is_marked_as_outdated() -> None:
    with closing(Copy(stopped_brokers()[0] | {OUTDATED_PATH: b"evidence"})) as copy:
        assert [problem.path for problem in copy.problems()] == [OUTDATED_PATH]
        assert not copy.start()


def test_verify_fails_for_a_directory_whose_recovery_is_unfinished() -> None:
    with closing(Copy(stopped_brokers()[0])) as copy:
        identity = parse_identity(copy.disk.content(IDENTITY_PATH))
        copy.cluster.run(store_identity(copy.disk, replace(identity, recovering=True)))
        assert ["has not finished" in problem.what for problem in copy.problems()] == [True]
        assert not copy.start()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["segment", "snapshot", "volume", "volume list"])
def test_a_broker_still_fetches_missing_files_from_its_peers(kind: str) -> None:
    files = stopped_brokers(3)[0]
    left_out = [path for path in files if re.fullmatch(KINDS[kind], path)]
    with closing(Copy(without(files, *left_out), brokers=3)) as copy:
        cluster = copy.cluster
        cluster.start_broker(1)
        cluster.start_broker(2)
        assert copy.start()
        cluster.loop.run_for(60)

        cluster.stop_broker(0)
        assert copy.problems() == []


@pytest.mark.slow
@pytest.mark.parametrize("mode", CrashMode)
def test_a_first_start_that_crashed_at_any_step_comes_up_by_itself(mode: CrashMode) -> None:
    with closing(new_cluster(1)) as cluster:
        disk = cluster.disks[0] = SimDisk(random.Random(SEED), record=True)
        cluster.start()
        trace = list(disk.trace)

    for steps in range(len(trace) + 1):
        survived = files_of(replay(trace[:steps], mode, random.Random(steps)))
        with closing(Copy(survived)) as copy:
            assert "IDENTITY" not in survived or copy.problems() == [], steps
            assert copy.start(), steps
