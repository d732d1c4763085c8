"""Takes the screenshots of the console in docs/images. Run it with ``make screenshots``.

The screenshots show a real, small cluster, but the history in the charts is synthetic.
"""

import asyncio
import base64
import json
import math
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from typing import Final
from unittest.mock import patch

import msgspec
from waiting import until

import raftlog
from raftlog import Log
from raftlog.console.sampler import HOUR_S, RECENT_S, Sampler
from raftlog.console.series import Series
from raftlog.console.server import Console
from raftlog.model.table_findings import TABLES_PREFIX
from raftlog.testing import LocalCluster
from tests.console.browser.chromium import chromium
from tests.console.browser.pages import Pages
from tests.console.console_kit import make_dead_letters

IMAGES: Final = Path(__file__).parents[3] / "docs" / "images"
SIZE: Final = (1280, 800)
SCALE: Final = 1.5
QUALITY: Final = 80
PER_SECOND: Final = 300
ORDERS_PER_SECOND: Final = 120
"""The traffic of the chain, whose model manages about 100 records per second."""
FONTS: Final = """
document.documentElement.style.fontFamily = 'Inter, "Noto Sans", system-ui, sans-serif';
document.documentElement.style.setProperty("--mono", '"JetBrains Mono", "DejaVu Sans Mono", monospace');
"""
"""A script that selects desktop-like fonts, because a server has few fonts by default."""
TOPICS: Final = {"orders": 6, "payments": 3, "page-views": 12, "customers": 3, "inventory": 3}
GROUP_LAGS: Final = {"billing": 40, "fraud-check": 900, "search-index": 21_000}
"""The approximate lag of each group in the topic "orders"."""


def order(random: Random, number: int) -> bytes:
    """Return a random order, encoded as JSON."""
    items = [
        {"sku": f"{random.choice('ABC')}-{random.randrange(900):03}", "quantity": random.randrange(1, 4)}
        for _ in range(random.randrange(1, 4))
    ]
    value = {
        "order": 40_000_000 + number,
        "customer": f"customer-{random.randrange(400)}",
        "status": random.choice(("paid", "paid", "shipped", "open", "refused: card expired")),
        "total": round(random.uniform(5, 300), 2),
        "items": items,
        "address": {
            "city": random.choice(("Lisbon", "Kraków", "Osaka", "Lagos")),
            "express": number % 5 == 0,
        },
    }
    return json.dumps(value, ensure_ascii=False).encode()


def fill(log: Log) -> None:
    """Create the topics and fill them with records."""
    random = Random(1)
    for name, partitions in TOPICS.items():
        settings = {"cleanup_policy": "compact"} if name == "customers" else {"retention_ms": 7 * 86_400_000}
        log.create_topic(name, partitions, replication_factor=3, config=settings)
    with log.producer(compression="zstd") as producer:
        orders = [order(random, number) for number in range(60_000)]
        producer.send_batch("orders", orders, [b"customer-%d" % random.randrange(400) for _ in orders])
        for name in TOPICS:
            values = [b'{"id": %d}' % each for each in range(20_000)]
            producer.send_batch(name, values, values)


@contextmanager
def traffic(log: Log) -> Iterator[None]:
    """Produce and consume in the background with lagging groups."""
    is_over = threading.Event()

    def write() -> None:
        random, begin, sent = Random(2), time.monotonic(), 0
        with log.producer() as producer:
            while not is_over.wait(0.05):
                while sent < (time.monotonic() - begin) * PER_SECOND:
                    key, headers = b"customer-%d" % random.randrange(400), [("trace", b"%08x" % sent)]
                    producer.send("orders", order(random, 60_000 + sent), key, headers)
                    sent += 1

    def read(group: str, behind: int) -> None:
        with log.consumer("orders", group=group, session_timeout_ms=600_000) as consumer:
            while not is_over.is_set():
                consumer.poll(0.5, 50_000)
                places = {place: consumer.position(place) for place in consumer.assignment()}
                consumer.commit({place: max(at - behind // 6, 0) for place, at in places.items()})

    def are_behind() -> bool:
        if not GROUP_LAGS.keys() <= set(log.groups()):
            return False
        lags = {group: log.describe_group(group).lag for group in GROUP_LAGS}
        return all(0 < lags[group] < 2 * behind for group, behind in GROUP_LAGS.items())

    threads = [threading.Thread(target=write)]
    threads += [threading.Thread(target=read, args=each) for each in GROUP_LAGS.items()]
    for each in threads:
        each.start()
    try:
        until("the groups are as far behind as they should be", are_behind)
        yield
    finally:
        is_over.set()
        for each in threads:
            each.join()


@contextmanager
def synthetic_history() -> Iterator[None]:
    """Patch the sampler so that new consoles start with synthetic history in their charts."""
    begin = Sampler.__init__

    def begin_with_past(sampler: Sampler, *arguments) -> None:
        begin(sampler, *arguments)
        now, random = time.time(), Random(3)

        def past(span_s: float, value: float, wave: float) -> Series:
            series = Series(span_s)
            for ago in range(int(span_s), 4, -int(span_s // 150)):
                level = 1 + wave * math.sin(ago / span_s * 9) + random.uniform(-0.06, 0.06)
                series.add(now - ago, max(value * level, 0))
            return series

        sampler.since = now - HOUR_S
        sampler.traffic = {
            "records_in": past(RECENT_S, PER_SECOND, 0.25),
            "bytes_in": past(RECENT_S, PER_SECOND * 130, 0.25),
            "bytes_out": past(RECENT_S, PER_SECOND * 400, 0.25),
        }
        sampler.records["orders"] = past(RECENT_S, PER_SECOND, 0.25)
        for group, behind in GROUP_LAGS.items():
            sampler.lag[group] = past(HOUR_S, behind, 0.4)

    with patch.object(Sampler, "__init__", begin_with_past):
        yield


def shoot(pages: Pages, name: str, health: str = "All is well", only: str | None = None) -> None:
    """Save a screenshot once the health banner shows ``health``.

    The wait is needed because followers occasionally lag for a moment. ``only`` selects a part of the page.
    """
    pages.wait_for(health, "#health")
    pages.until(lambda: "Replicas that are behind" not in pages.text("main"))  # On a busy machine, some are.
    pages.driver.execute_script(FONTS)
    pages.driver.execute_async_script("document.fonts.ready.then(() => requestAnimationFrame(arguments[0]))")
    settings = {"format": "webp", "quality": QUALITY}
    if only is not None:
        # The picture of a pipeline measures its texts, so it must be drawn again with the new fonts.
        pages.driver.execute_async_script("addEventListener('renewed', () => arguments[0](), {once: true})")
        settings["clip"] = pages.find(only).rect | {"scale": 1}
    picture = pages.driver.execute_cdp_cmd("Page.captureScreenshot", settings)
    path = IMAGES / f"{name}.webp"
    path.write_bytes(base64.b64decode(picture["data"]))
    print(f"{path} {path.stat().st_size / 1000:.0f} kB")


def shoot_all(pages: Pages, console: Console, log: Log) -> None:
    """Take a screenshot of each page."""
    pages.open(console, "/", "/s in")
    pages.until(lambda: "writes" in pages.text(".table"))
    pages.until(lambda: int(pages.text(".now").split("/")[0].replace(",", "")) > PER_SECOND * 0.9)
    shoot(pages, "console-overview")
    pages.open(console, "/topics", "search-index")
    shoot(pages, "console-topics")
    pages.open(console, "/topics/orders", "Settings")
    shoot(pages, "console-topic")
    pages.find("main button", "Change…").click()
    pages.find("[name=retention_ms]").clear()
    pages.find("[name=retention_ms]").send_keys("2d")
    pages.wait_for("retention_ms=2d", "dialog")
    shoot(pages, "console-action")
    pages.open(console, "/records?topic=orders&search=refused", "50 records")
    pages.driver.find_elements("css selector", ".record")[2].click()
    pages.find(".tree")
    shoot(pages, "console-records")
    pages.open(console, "/groups", "search-index")
    shoot(pages, "console-groups")
    pages.open(console, "/group?name=billing", "Partition")
    shoot(pages, "console-group")
    # After a minute, an open transaction is a health problem, and no screenshot could show "All is well".
    with log.producer(transactional_id="nightly-import", transaction_timeout_ms="15m") as producer:
        transaction = producer.transaction().begin()
        transaction.send("payments", b"half of it").result()
        pages.open(console, "/transactions", "nightly-import")
        shoot(pages, "console-transactions")
        transaction.abort()
    pages.driver.execute_script("localStorage.setItem('raftlog-theme', 'dark')")
    pages.open(console, "/records?topic=orders", "50 records")
    pages.driver.find_elements("css selector", ".record")[1].click()
    pages.find(".tree")
    shoot(pages, "console-dark")
    pages.driver.execute_script("localStorage.removeItem('raftlog-theme')")
    log.create_topic("videos")
    for number, reason in enumerate(("no such codec: prores", "the file ends too early", "no audio track")):
        make_dead_letters(
            log, "videos", [b'{"file": "uploads/%d.mov", "height": 1080}' % (4711 + number)], reason
        )
    pages.open(console, "/dead-letters?topic=videos&group=workers", "no audio track")
    shoot(pages, "console-dead-letters", "3 dead letters")


class FraudModel:
    """Stands in for a model that is slower than the orders arrive, and that rejects a few of them."""

    async def __call__(self, orders: list[raftlog.Record]) -> list[bytes]:
        await asyncio.sleep(0.01 * len(orders))
        if any(each.offset == 7 for each in orders):
            raise ValueError("the order has no items")
        return [each.value for each in orders]


@contextmanager
def chain(log: Log, kafka: LocalCluster) -> Iterator[None]:
    """Run a mirror, a slow model, a join and a stand-in for a table loader, which would need Ray."""
    is_over = threading.Event()
    kafka.log.create_topic("orders", 3)
    for name in ("scores", "payments", "decisions"):
        log.create_topic(name, 3)

    def write() -> None:
        random, begin, sent = Random(4), time.monotonic(), 0
        with kafka.log.producer() as orders, log.producer() as payments:
            while not is_over.wait(0.05):
                while sent < (time.monotonic() - begin) * ORDERS_PER_SECOND:
                    orders.send("orders", order(random, sent), b"%d" % sent)
                    payments.send("payments", {"order": sent}, b"%d" % sent)
                    sent += 1

    def load() -> None:
        while not is_over.wait(3):
            ends = log.describe_topic("decisions").partitions
            log.commit_offsets(
                "lake", {("decisions", each.index): (each.end_offset, TABLES_PREFIX) for each in ends}
            )

    join = raftlog.joins.interval(lambda score, _: score.value, before="5m", after="5m")
    with ExitStack() as stack:
        stack.enter_context(log.mirror("orders", {"bootstrap.servers": kafka.kafka_servers}))
        stack.enter_context(
            log.process("orders", "scores", "score", FraudModel, batch_size=32, dead_letter_on=ValueError)
        )
        time_rule = raftlog.EventTime(lateness="1m")
        stack.enter_context(
            log.process(["scores", "payments"], "decisions", "decide", join, event_time=time_rule)
        )
        for thread in (threading.Thread(target=write), threading.Thread(target=load)):
            thread.start()
            stack.callback(thread.join)
        stack.callback(is_over.set)
        yield


def shoot_chain(pages: Pages, console: Console) -> None:
    """Take a screenshot of the picture on the join's page, in which the model holds the chain back."""
    pages.open(console, "/group?name=decide", "Holds the chain back")
    pages.wait_for("table loader", ".pipeline")
    pages.wait_for("dead letter", ".pipeline")
    # Once the error has passed, the rates no longer include the start of the workers either.
    pages.until(lambda: "ValueError" not in pages.text(".flow"))
    shoot(pages, "console-pipeline", "dead letter", only=".flow")


def main() -> None:
    IMAGES.mkdir(exist_ok=True)
    with LocalCluster(brokers=3) as cluster:
        fill(cluster.log)
        named = Log(msgspec.structs.replace(cluster.bootstrap, name="default"))
        with (
            traffic(cluster.log),
            synthetic_history(),
            raftlog.console(named, write=True) as console,
            chromium(*SIZE, scale=SCALE) as driver,
        ):
            shoot_all(Pages(driver), console, cluster.log)
    with (
        LocalCluster(kafka=True) as kafka,
        LocalCluster() as cluster,
        chain(cluster.log, kafka),
        raftlog.console(cluster.log) as console,
        chromium(1440, 900, scale=SCALE) as driver,
    ):
        shoot_chain(Pages(driver), console)


if __name__ == "__main__":
    main()
