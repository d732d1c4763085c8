"""Tests ``raftlog dead-letters`` against three real brokers."""

import json
import re

import pytest

from raftlog import EventTime, Log, joins
from tests.cli.cli_kit import ok


@pytest.mark.slow
def test_binary_dead_letters_are_listed_shown_retried_and_removed(run, cluster):
    with Log(cluster.bootstrap) as log, log.producer() as producer:
        log.create_topic("clips")
        log.create_topic("failed")
        for value in (b"\xff\x1b[2J[red]", b"two\nlines" * 100, None):
            producer.send("failed", value, headers=[("dead.error", b"no\ndisk"), ("none", None)])

    def letters(command, *more, **options):
        return run("dead-letters", command, "clips", "--from", "failed", *more, **options)

    listed = ok(letters("list"))
    assert len(listed.splitlines()) == 4
    assert "[red]" in listed
    assert "\x1b" not in listed + ok(letters("show", "0:0"))
    assert ok(letters("show", "0:1")).count("lines") == 100
    assert json.loads(ok(letters("show", "0:0", "--json")))["value"] == {"base64": "/xtbMkpbcmVkXQ=="}
    first = letters("list", "--limit", "2", "--quiet")
    assert (first.stdout.split(), "id, 0:1" in first.stderr) == (["0:0", "0:1"], True)

    assert letters("retry").exit_code == letters("remove", "0:0", "--all").exit_code == 2
    assert "dead letter 0:0 is now task 0-0-" in ok(letters("retry", "0:0"))
    partly = letters("remove", "0:0", "0:1", "--json")
    assert partly.exit_code == 1
    assert [each["refusal"] is None for each in json.loads(partly.stdout)] == [False, True]
    assert letters("remove", "--all", input="n\n").exit_code == 1
    assert [each["id"] for each in json.loads(ok(letters("list", "--json")))] == ["0:2"]
    assert letters("show", "0:0").exit_code == 1


@pytest.mark.slow
def test_a_join_that_cannot_take_its_record_says_why_and_a_rewind_joins_it(run, cluster) -> None:
    def process(combine) -> None:
        join = joins.interval(combine, before="1s", after="1s")
        settings = {"event_time": EventTime(0), "dead_letter_on": ZeroDivisionError, "until": "drain"}
        log.process(["bids", "asks"], "deals", "dealer", join, **settings).wait()

    log = cluster.log
    with log.producer() as producer:
        for topic, at in (("deals", None), ("asks", 1000), ("bids", 1500)):
            log.create_topic(topic, partitions=1)
            if at is not None:
                producer.send(topic, topic.encode(), b"k", timestamp_ms=at)
    process(lambda bid, ask: 1 // 0)

    rejected = run("dead-letters", "retry", "bids", "--all")
    assert rejected.exit_code == 1
    assert "the watermark of group 'dealer' has passed its time" in " ".join(rejected.output.split())
    assert [letter.value for letter in log.dead_letters("bids")] == [b"bids"]

    ok(run("groups", "rewind", "dealer", "--to", "earliest", "--yes"))
    process(lambda bid, ask: b"deal")
    assert ok(run("consume", "deals")) == "deal\n"


@pytest.fixture(scope="module")
def letters(cluster) -> str:
    """Return a topic that has one dead letter, in the only partition of its dead-letter topic."""
    cluster.log.create_topic("mails")
    cluster.log.create_topic("mails.dead", partitions=1)
    with cluster.log.producer() as producer:
        producer.send("mails.dead", b"letter")
    return "mails"


@pytest.mark.parametrize(
    ("command", "says"),
    [
        ("retry mails --all --before 1:3", "has no partition 1"),
        ("retry mails --all --before 0:3 --before 1:3", "has no partition 1"),
        ("remove mails --all --yes --before 1:3", "has no partition 1"),
        ("remove mails --all --before 1:3", "has no partition 1"),
        ("remove mails --all --group other --before 1:3", "has no partition 1"),
        ("list mails --after 1:3", "has no partition 1"),
        ("remove mails --all --yes --before 0:0 --before 0:1", "at most one"),
    ],
)
def test_a_bound_that_makes_no_sense_is_rejected(run, cluster, letters, command, says) -> None:
    result = run("dead-letters", *command.split(), input="y\n")
    assert result.exit_code == 1
    assert says in " ".join(result.output.split())
    assert len(cluster.log.dead_letters(letters)) == 1


@pytest.mark.parametrize(
    "command",
    [
        "groups reset readers mails --create --to 7=0",
        "groups reset readers mails --create --to 0 --partition 7",
        "topics delete-records mails --yes --before 0 --partition 7",
    ],
)
def test_the_other_commands_reject_an_unknown_partition_too(run, letters, command) -> None:
    result = run(*command.split())
    assert result.exit_code == 1
    assert re.search(r"has no partition 7|\[7\] is not a partition", result.output)
