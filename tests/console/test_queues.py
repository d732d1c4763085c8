"""Tests the API of the pages that list queues and show one queue."""

import pytest
from waiting import PATIENCE_S, until

from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser, make_dead_letters


def test_queue_page_shows_waiting_tasks_and_workers(cluster: LocalCluster, browser: Browser) -> None:
    assert browser.get("queues")["rows"] == []
    cluster.log.create_topic("videos", partitions=2)
    queue = cluster.log.queue("videos")
    queue.put_many([b"1", b"2", b"3"])
    (task,) = queue.take(timeout=PATIENCE_S)
    with task:

        def running() -> bool:
            rows = browser.get("queues?search=vid&sort=-waiting")["rows"]
            return bool(rows) and rows[0]["running"] == 1

        until("the task is shown", running)
        row = browser.get("queues")["rows"][0]
        assert (row["topic"], row["group"], row["waiting"], row["workers"]) == ("videos", "workers", 2, 1)
        found = browser.get("queue?topic=videos&group=workers&sort=partition")
        assert [tasks for _, tasks in found["workers"]] == [1]
        assert (found["settings"]["retries"], found["settings"]["order"]) == (None, "none")
        assert sum(each["waiting"] for each in found["partitions"]["rows"]) == 2
    assert browser.ask("/api/queue?topic=videos&group=others")[0] == 404
    assert browser.ask("/api/queues?sort=colour")[0] == 400


@pytest.mark.slow
def test_dead_letters_are_counted_wherever_their_queue_is_shown(
    cluster: LocalCluster, writer: Browser
) -> None:
    cluster.log.create_topic("clips")
    failed = make_dead_letters(cluster.log, "clips", [b"a", b"\xff" * 1000, b"c"])

    def counts() -> list[int]:
        queues = writer.get("queues?search=clips")["rows"]
        readers = writer.get("topics/clips")["groups"]
        assert all(each["is_queue"] for each in readers)
        return [
            *(each["dead"] for each in [*queues, *readers]),
            writer.get("queue?topic=clips")["summary"]["dead"],
            (writer.get("overview")["dead"] or [None])[0],
            len(writer.get("dead-letters?topic=clips")["rows"]),
        ]

    until("every page counts the dead letters", lambda: counts() == [3] * 5)
    listed = writer.get("dead-letters?topic=clips")["rows"][1]
    assert (listed["task"], listed["reason"]) == (failed[1], "ValueError: no such codec")
    assert listed["value"]["is_cut"]
    assert "is_cut" not in writer.get(f"dead-letter?topic=clips&id={listed['id']}")["value"]
    assert writer.get(f"task?topic=clips&id={failed[1]}")["letter"] == listed["id"]

    assert writer.act("revive-letters", topic="clips", letter=listed["id"]) == "1 dead letter was revived."
    assert counts() == [2] * 5, "every page should count 2 dead letters as soon as one of the 3 is revived"
    assert writer.get("topics?search=clips")["rows"][0]["lag"] == 1
    assert (
        writer.ask("/api/plan/revive-letters", "POST", {"topic": "clips", "letter": listed["id"]})[0] == 404
    )


def test_tasks_are_listed_page_by_page(cluster: LocalCluster, browser: Browser) -> None:
    cluster.log.create_topic("many")
    with cluster.log.queue("many") as queue:
        ids = [*queue.put_many([b"%d" % each for each in range(60)]), queue.put(b"later", delay=600)]
    first = browser.get("tasks?topic=many")
    second = browser.get(f"tasks?topic=many&after={first['rows'][-1]['id']}")
    assert (first["has_more"], second["has_more"]) == (True, False)
    assert [each["id"] for each in first["rows"] + second["rows"]] == ids
    assert [each["value"]["text"] for each in browser.get("tasks?topic=many&state=delayed")["rows"]] == [
        "later"
    ]
