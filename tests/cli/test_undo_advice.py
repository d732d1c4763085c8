"""Follows, on real brokers, the advice that raftlog prints after records or a state topic were deleted."""

import ast
import json
import re
import shlex

import pytest
from waiting import until

import raftlog
from raftlog.errors import OffsetOutOfRange
from raftlog.testing import LocalCluster
from tests.data.tables.local_kit import Feed, LocalDataset, kinds
from tests.restoring.restore_kit import add

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # Ray Data has warnings of its own.

ROWS = [f'{{"n": {number}}}' for number in range(12)]


@pytest.fixture
def cluster(tmp_path):
    with LocalCluster(config={"archive": (tmp_path / "archive").as_uri()}) as cluster:
        until("the cluster uses its archive", lambda: cluster.log.describe_points().archive)
        cluster.log.create_topic("in", partitions=2)
        cluster.log.create_topic("out")
        yield cluster


def write(log, numbers, topic="in"):
    with log.producer() as producer:
        for number in numbers:
            producer.send(topic, b"%d" % number, key=b"%d" % number, headers={"by": b"me"})


def read(log, topic, **settings):
    with log.consumer(topic, **settings) as consumer:
        found = sorted(int(record.value) for record in consumer.records(until="end"))
        if "group" in settings:
            consumer.commit()
        return found


def commands_in(text):
    return re.findall(r"`raftlog ([^`]+)`", " ".join(text.split()))


def execute(run, command, files):
    """Run a command as a shell would, confirm its question, and return its result."""
    command, *redirection = re.split(" ([<>]) ", command)
    given = files[redirection[1]] if "<" in redirection else "y\n"
    result = run(*shlex.split(command), input=given)
    if ">" in redirection:
        files[redirection[1]] = result.stdout
    return result


def point_of_deletion(run, listing):
    lines = execute(run, listing, {}).stdout.splitlines()
    return next(line.split()[0] for line in lines if "before deleting" in line)


def recover(run, advice):
    """Follow the advice for deleted records, and return the point and the commands that remain."""
    listing, restore, *rest = commands_in(advice)
    point, files = point_of_deletion(run, listing), {}
    steps = commands_in(execute(run, restore.replace("POINT", point), {}).stderr)
    assert [each.split()[0] for each in steps] == ["consume", "topics", "topics", "produce"]
    for step in steps:
        result = execute(run, step, files)
        assert result.exit_code == 0, result.output
    return point, rest


@pytest.fixture(autouse=True)
def wide_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "250")


@pytest.fixture
def feed(request, cluster, tmp_path, monkeypatch):
    """Provide a table that has the numbers 0 to 2, and whose topic has 3 to 8 too."""
    for module in ("streaming", "source"):
        monkeypatch.setattr(f"raftlog.data.{module}.dataset_of", LocalDataset.reading)
    feed = Feed(cluster.log, tmp_path, request.param)
    feed.send(*ROWS[:3])
    feed.run()
    feed.send(*ROWS[3:9])
    return feed


def advice_after_deletion(feed):
    feed.log.delete_records(feed.name, {(feed.name, 0): 6})
    feed.send(*ROWS[9:])
    with pytest.raises(OffsetOutOfRange, match=r"get the records back.*To skip them") as caught:
        feed.run()
    return caught.value.hint


def assert_complete(feed):
    feed.run()
    assert sorted(feed.lake.rows("n")) == [(number,) for number in range(len(ROWS))]


@kinds("delta", "iceberg", "parquet")
def test_a_table_gets_each_deleted_record_once(run, feed):
    recover(run, advice_after_deletion(feed))
    assert_complete(feed)


@kinds("delta")
def test_a_table_that_was_rolled_back_gets_each_deleted_record_once(run, feed):
    version = feed.lake.version()
    feed.run()
    feed.lake.roll_back(version)
    recover(run, advice_after_deletion(feed))
    assert_complete(feed)


@kinds("delta")
def test_a_table_whose_group_was_reset_reads_the_deleted_records_from_the_archive(run, feed, tmp_path):
    feed.log.reset_offsets(feed.name, feed.name, "latest", create=True)
    advice = advice_after_deletion(feed)
    listing, skip = commands_in(advice)
    start, end = map(ast.literal_eval, re.findall(r"=(\{.*?\})", advice))
    place = {"archive": (tmp_path / "archive").as_uri(), "cluster": feed.log.name}
    point = int(point_of_deletion(run, listing))
    ds = raftlog.read_topic(
        feed.name, at=point, start=start, end=end, schema="json", record_columns=[], **place
    )
    feed.lake.write(ds, log=feed.log)
    assert execute(run, skip, {}).exit_code == 0
    assert_complete(feed)


@pytest.mark.parametrize("later", [0, 5])
@pytest.mark.parametrize("added_partitions", [0, 1])
def test_a_consumer_gets_each_deleted_record_once(run, cluster, later, added_partitions):
    log = cluster.log
    write(log, range(4))
    assert read(log, "in", group="g") == read(log, "in", group="strict") == [*range(4)]
    write(log, range(4, 10))
    assert (
        "topics restore in --from POINT"
        in run("topics", "delete-records", "in", "--before", "latest", "-y").stderr
    )
    if added_partitions:
        log.add_partitions("in", 1, allow_key_reorder=True)
        log.commit_offsets("strict", {("in", 2): 0})
    write(log, range(10, 10 + later))
    with pytest.raises(OffsetOutOfRange) as caught:
        read(log, "in", group="strict", auto_offset_reset="none")
    recover(run, caught.value.hint.partition("if the cluster has an archive")[2])
    assert read(log, "in", group="g") == [*range(4, 10 + later)]


def test_a_processor_that_has_skipped_records_gets_them_after_the_advice_of_health(run, cluster, caplog):
    def process():
        skips = {"auto_offset_reset": "earliest"}
        cluster.log.process(
            "in", "out", "copy", lambda record: record.value, until="end", consumer=skips
        ).wait()

    def skipped():
        problems = json.loads(run("health", "--json").stdout)["problems"]
        return [each for each in problems if each["kind"] == "skipped"]

    log = cluster.log
    write(log, range(4))
    process()
    write(log, range(4, 10))
    log.delete_records("in", "latest")
    write(log, range(10, 12))
    process()
    assert "raftlog archive points --topic in" in caplog.text
    (problem,) = skipped()
    point, (rewind, acknowledge) = recover(run, problem["do"].replace("TOPIC", "in"))
    for command in (rewind.replace("POINT", point), acknowledge):
        assert execute(run, command, {}).exit_code == 0
    process()
    assert read(log, "out") == sorted([*range(12), 10, 11])
    assert skipped() == []


def test_a_queue_is_not_told_to_delete_its_topic(run, cluster):
    log = cluster.log
    with log.queue("in", group="mail") as queue:
        queue.create()
    write(log, range(4))
    log.delete_records("in", "latest")
    point = point_of_deletion(run, "archive points --topic in")
    rejected = run("topics", "restore", "in", "--from", point).stderr
    assert "group 'mail' would run its finished tasks again" in " ".join(rejected.split())
    assert not commands_in(rejected)


@pytest.mark.parametrize("suffix", [".state", ".regrouped"])
def test_the_undo_for_a_topic_of_a_pipeline_works(run, cluster, suffix):
    def process():
        source = raftlog.regroup("in", key=lambda record: b"all", name="all")
        cluster.log.process(source, "out", "sum", add, state=raftlog.State(), until="end").wait()

    log = cluster.log
    write(log, [1])
    process()
    topic = "sum.state" if suffix == ".state" else "raftlog.stage.sum.all.regrouped"
    rewind, listing = commands_in(run("topics", "delete", topic, "--yes").stderr)
    result = execute(run, rewind.replace("POINT", point_of_deletion(run, listing)), {})
    assert result.exit_code == 0, result.output
    write(log, [2])
    process()
    assert read(log, "out") == [1, 3]
