"""Generates the second table of tests/published/README.md, which lists the failures of other systems that
every world covers. ``python -m tests.world.page FOLDER…`` regenerates it from the folders left by
``python -m tests.world --keep FOLDER``.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from tests.published.page import NOT_RUN, PAGE
from tests.published.publications import Publication
from tests.world.report import FROM_ARCHIVE

HEAD: Final = (
    "| part of a world | who failed | what raftlog did | `python -m tests.world --only` … |\n"
    "| --- | --- | --- | --- |\n"
)
_TABLE: Final = re.compile(re.escape(HEAD) + r"(?:\|.*\n)*")
_ROW: Final = re.compile(r"\| (.*) \| .* \| (.*) \| .* \|\n")
_GITHUB: Final = "https://github.com"
_TOPICS: Final = ("t", "orders")


@dataclass(frozen=True)
class Tried:
    """A published failure of another system, and the part of a world that would expose it in raftlog.

    Args:
        does: A description of what happens in the world.
        published: The reports of the failure in other systems.
        change: The change that creates the situation, or "" if the clients create it continuously.
        topics: The findings that must be free of anomalies, named as by :func:`tests.world.judging.judge` but
            without a numeric suffix. Both the read from the disks and the read after a restore count.
    """

    does: str
    published: Sequence[Publication]
    change: str
    topics: Sequence[str]


def _of(repository: str, *numbers: int, kind: str = "pull", who: str) -> list[Publication]:
    names = [who, *map(str, numbers[1:])]
    return [
        Publication(f"{_GITHUB}/{repository}/{kind}/{number}", name)
        for number, name in zip(numbers, names, strict=True)
    ]


TRIED: Final = (
    Tried(
        "Brokers are drained and stopped together, up to three of six. The others go on, and start again",
        [
            Publication(
                "https://www.honeycomb.io/blog/incident-report-exercises-cleanups-and-evacuations",
                "Honeycomb, December 2025",
            )
        ],
        "smaller",
        _TOPICS,
    ),
    Tried(
        "All disks are lost. Whoever has stored a position outside the log misses nothing afterwards",
        _of("etcd-io/etcd", 16028, kind="issues", who="etcd"),
        "total loss",
        ("kept outside",),
    ),
    Tried(
        "The clock of the store steps back by two hours. What the newest cut needs stays, and is enough",
        _of("benbjohnson/litestream", 224, kind="issues", who="Litestream"),
        "clock of the store",
        _TOPICS,
    ),
    Tried(
        "A topic's volumes are removed from the archive. Disks keep what is missing there",
        [
            *_of("redpanda-data/redpanda", 13253, who="Redpanda"),
            *_of("redpanda-data/redpanda", 15034, kind="issues", who="15034"),
        ],
        "lost volumes",
        ("history",),
    ),
    Tried(
        "A producer gives up on records after 1.5 s, and others go to another topic",
        _of("apache/kafka", 21065, who="Kafka's producer"),
        "",
        ("quick", "where records are"),
    ),
    Tried(
        "The epochs of transactional producers end at 20",
        _of("apache/kafka", 18758, 19910, 21506, who="Kafka"),
        "",
        ("t",),
    ),
    Tried(
        "Members of a group that leave the commits to their consumers are killed",
        _of("apache/iggy", 2928, kind="issues", who="Iggy"),
        "",
        ("orders",),
    ),
    Tried(
        "A topic with deletions is compacted, while its leaders change",
        [
            *_of("apache/pulsar", 20980, who="Pulsar"),
            *_of("apache/pulsar", 21074, kind="issues", who="21074"),
        ],
        "",
        ("table", "log.table of table"),
    ),
    Tried(
        "Leaders of a queue and its workers are killed: each task is done once",
        _of("nats-io/nats-server", 6566, who="NATS"),
        "",
        ("tasks", "tasks → done"),
    ),
    Tried(
        "The same with a share group of librdkafka: each record comes to somebody",
        _of("confluentinc/librdkafka", 5442, who="librdkafka"),
        "",
        ("shared",),
    ),
)


def outcome(tried: Tried, worlds: Sequence[dict[str, Any]]) -> str:
    """Summarise raftlog's results for one row over these worlds."""
    if tried.change:
        worlds = [world for world in worlds if tried.change in world["done"]]
    if not worlds:
        return NOT_RUN
    wrong: Counter[str] = Counter()
    records = 0
    for world in worlds:
        wrong.update("stuck or failed" for _ in world["broken"])
        for name, found in world["found"].items():
            topic = name.removesuffix(FROM_ARCHIVE)
            if re.sub(r"-\d+$", "", topic) in tried.topics:
                wrong.update(found["anomalies"])
                records += found["acknowledged"] if name == topic else 0
    judged = (
        f"**{', '.join(f'{count} {what}' for what, count in wrong.items())}**" if wrong else "nothing wrong"
    )
    facts = [f"{records:,} records"] if records else []
    if tried.change:
        times = sum(world["done"][tried.change] for world in worlds)
        facts.append("once" if times == 1 else f"{times} times")
    else:
        facts.append("one world" if len(worlds) == 1 else f"{len(worlds)} worlds")
    return f"{judged}: {', '.join(facts)}"


def update(page: str, worlds: Sequence[dict[str, Any]]) -> str:
    """Return the page with its table regenerated. If no worlds are given, the rows keep their outcomes."""
    known = dict(_ROW.findall("".join(_TABLE.findall(page))))
    rows = [row(each, outcome(each, worlds) if worlds else known.get(each.does, NOT_RUN)) for each in TRIED]
    updated, count = _TABLE.subn(lambda _: HEAD + "".join(rows), page)
    assert count == 1, "the page should contain exactly one table of worlds"
    return updated


def row(tried: Tried, result: str) -> str:
    failed = ", ".join(f"[{each.failed}]({each.address})" for each in tried.published)
    change = f'`"{tried.change}"`' if tried.change else ""
    return f"| {tried.does} | {failed} | {result} | {change} |\n"


def main(folders: Iterable[str]) -> None:
    worlds = [json.loads((Path(each) / "result.json").read_text()) for each in folders]
    PAGE.write_text(update(PAGE.read_text(), worlds))


if __name__ == "__main__":
    main(sys.argv[1:])
