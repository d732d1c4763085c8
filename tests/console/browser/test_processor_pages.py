"""Tests how the console shows a processor, in a real browser."""

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from waiting import PATIENCE_S, until

import raftlog
from raftlog.model.worker_status import WorkerReport
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.testing import LocalCluster

ERROR = 'OSError: <img src=x onerror="document.title=1"><b>the model server is down</b>'


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
def test_a_waiting_processor_with_its_error_and_dead_letters(pages, monkeypatch, order):
    activity = WorkerReport("waiting", 150, "texts[0] offset 2", ERROR, 3, skip_argument="dead_letter_on=<b>")
    monkeypatch.setattr(ProcessLoop, "activity", lambda _: activity)
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("texts")
        with log.producer() as producer:
            producer.send_batch("texts", [b"1", b"bad", b"3"])
        settings = {"order": order, "retries": 0, "dead_letters": "failures"}
        log.create_topic("numbers")
        processing = log.process(
            "texts", "numbers", "embed", lambda record: b"%d" % int(record.value), **settings
        )
        until("there is a dead letter", lambda: processing.stats.dead_letters == 1)
        with raftlog.console(log) as console:
            pages.open(console, "/groups", "embed")
            pages.wait_for("waiting", "main")
            pages.open(console, "/group?name=embed", "texts[0] offset 2")
            pages.wait_for(ERROR, "main")
            pages.wait_for("dead_letter_on=<b>", "table[aria-label='Failing records']")
            pages.wait_for("has been repeating the call", "#health")
            pages.wait_for("failures", "table[aria-label='Dead letters']")
            assert (
                pages.driver.execute_script("return document.querySelector('body img[src=x], body b')")
                is None
            )
            if order == "none":
                pages.open(console, "/dead-letters?topic=texts&group=embed", "invalid literal")
            pages.driver.get("about:blank")
        processing.stop()


@pytest.mark.slow
def test_a_queue_names_its_failing_task(pages):
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("videos", partitions=1)
        with log.queue("videos", retry_delay=3600) as queue:
            queue.put(b"bad")
            (task,) = queue.take(timeout=PATIENCE_S)
            with task:
                raise OSError(ERROR.removeprefix("OSError: "))
        with raftlog.console(log) as console:
            pages.open(console, "/queue?topic=videos&group=workers", "partition 0, offset 0")
            for text in (ERROR, "dead_letter_on=OSError"):
                pages.wait_for(text, "table[aria-label='Failing tasks']")
            assert not pages.driver.find_elements("css selector", "body img[src=x], body b")
            pages.driver.get("about:blank")


@pytest.mark.slow
def test_watermarks_and_late_records(pages):
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic("clicks", partitions=2)
        with log.producer() as producer:
            # A single record that is far ahead would count as an outlier, and not move the watermark.
            for time in (*[1_750_000_000_000] * 3, *[0] * 20):
                producer.send("clicks", b"", partition=0, timestamp_ms=time)
        log.process(
            "clicks", None, "timed", lambda _: None, until="end", event_time=raftlog.EventTime(0)
        ).wait()
        with raftlog.console(log) as console:
            pages.open(console, "/group?name=timed", "20 late records")
            pages.wait_for("2025", "table[aria-label='Watermarks']")
            pages.wait_for("none yet", "table[aria-label='Watermarks']")
            pages.wait_for("were late", "#health")
            pages.driver.get("about:blank")


@pytest.mark.slow
def test_open_windows_are_shown_with_their_results(pages):
    with LocalCluster(brokers=1) as cluster:
        log, window = cluster.log, raftlog.windows.tumbling("1m", {"average": raftlog.agg.mean("x")})
        log.create_topic("orders")
        with log.producer() as producer:
            producer.send_batch("orders", [b'{"x":1}', b'{"x":2}'], [b"k", b"k"], timestamp_ms=0)
        log.process("orders", None, "means", window, until="end", event_time=raftlog.EventTime(0)).wait()
        with raftlog.console(log) as console:
            pages.open(console, "/records?topic=means.state", r'"mean(\"x\")":1.5')
            assert "agg.mean" not in pages.text(".records")
            for row in pages.driver.find_elements("css selector", ".record"):
                row.click()
            pages.wait_for("Open windows", ".records")
            pages.driver.get("about:blank")


@pytest.mark.slow
def test_a_chain_of_pipelines_can_be_followed(pages):
    def count(record):
        return record.value

    count.__name__ = "<b>count</b>"
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        for topic in ("clicks", "counts", "alerts"):
            log.create_topic(topic)
        with log.producer() as producer:
            producer.send("clicks", b'{"page": "a"}').result()
            log.process(raftlog.regroup("clicks", key="page"), "counts", "views", count, until="end").wait()
            log.process("counts", "alerts", "alarm", lambda record: record.value, until="end").wait()
            producer.send_batch("clicks", [b'{"page": "a"}'] * 7)
        with raftlog.console(log) as console:
            pages.open(console, "/groups", "views")
            assert "raftlog.stage" not in pages.text("main")
            pages.find("main a", "views").click()
            pages.wait_for("<b>count</b>", ".pipeline")
            boxes = pages.driver.find_elements("css selector", ".pipeline .box")
            names = [box.text.split("\n")[0] for box in sorted(boxes, key=lambda box: box.rect["x"])]
            assert names == ["clicks", "regroup by page", "views", "counts", "alarm", "alerts"]
            assert pages.texts(".pipeline .own .title") == ["regroup by page", "views"]
            assert pages.text(".fact").split() == ["7", "offsets", "behind"]
            lags = pages.texts("table[aria-label=Partitions] td:nth-child(3)")
            assert sum(map(int, lags)) == 7, "the table must include the stage that lags"
            pages.find(".pipeline a", "counts").click()
            pages.wait_for("views", "[aria-label='Written by']")
            pages.find(".bars a", "alarm").click()
            pages.wait_for("alerts", ".pipeline")
            pages.driver.get("about:blank")
