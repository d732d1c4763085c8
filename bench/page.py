"""Writes the benchmark results into docs/PERFORMANCE.md, with its plots, and bench/results/README.md.

The first page has the results that users need for decisions, and the second has the rest. Only the text
between markers is generated. A generated section starts with a comment on its own line, such as
``<!-- bench:latency -->``, and ends with ``<!-- /bench -->``.

``python bench/page.py`` regenerates the tables, but not the plots, which need matplotlib.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from _markdown import markdown, number
from aims import judge
from archive_losses import AIMS as LOSS_AIMS
from brokers import rows_of
from contenders.listing import KINDS
from kafka_tables import PARTS as KAFKA_PARTS
from scale import FIGURES, SOLO
from store import Results, metric, read, script
from works import WORKS

FRONT: Final = Path(__file__).parents[1] / "README.md"
PAGE: Final = FRONT.parent / "docs" / "PERFORMANCE.md"
DETAILS: Final = Path(__file__).parent / "results" / "README.md"
PLOTS: Final = PAGE.parent / "performance"
_MARKED: Final = re.compile(r"(<!-- bench:(\S+) -->\n).*?(<!-- /bench -->)", re.DOTALL)

TITLES: Final = {kind.name: kind.title for kind in KINDS}
COLORS: Final = {
    "raftlog": "#1b6ca8",
    "raftlog-interval": "#74b3dd",
    "raftlog-aio": "#0b3c5d",
    "raftlog-kafka": "#e0a458",
    "floor": "#9a9a9a",
    "floor-keeps": "#5f5f5f",
    "nats-sync": "#2e8b57",
    "nats": "#8fd3a8",
    "kafka": "#c0572b",
    "ray-queue": "#8e63b0",
    "ray-actor": "#c9b3db",
}
PLOTTED: Final = {
    "latency": ("one acknowledged record after another", "p50, ms"),
    "batch": ("send_batch", "records/s"),
}
"""Group of works -> title and axis of its plot."""
SIDE_BY_SIDE: Final = (
    ("latency-100", "p50_ms", "one record after another, 100 B, ms"),
    ("latency-10000", "p50_ms", "the same, 10 KB, ms"),
    ("half-load", "p50_ms", "under load, 100 B, ms"),
    ("end-to-end", "p50_ms", "to a waiting consumer, 100 B, ms"),
    ("send-100", "records_per_s", "`send`, 100 B, records/s"),
    ("send-1000", "records_per_s", "the same, 1 KB"),
    ("batch-100", "records_per_s", "`send_batch`, 100 B, records/s"),
    ("batch-1000", "records_per_s", "the same, 1 KB"),
    ("partitions-512", "records_per_s", "the same, 100 B over 512 partitions"),
    ("bulk-1000000", "mb_per_s", "values of 1 MB, MB/s"),
    ("consume", "records_per_s", "read, records/s"),
    ("columns", "records_per_s", "read as columns, records/s"),
)
"""(work, metric, text)."""
COMPARED: Final = ("raftlog", "raftlog-interval", "nats-sync", "nats", "kafka", "ray-queue", "ray-actor")
"""Contenders of that table."""


def write_page(results: Results, pages: Sequence[Path] = (PAGE, DETAILS), plots: Path = PLOTS) -> None:
    """Write every marked part anew, and the plots."""
    plots.mkdir(parents=True, exist_ok=True)
    for group in PLOTTED:
        draw(group, results, plots)
    write_tables(results, pages)


def write_tables(results: Results, pages: Sequence[Path] = (FRONT, PAGE, DETAILS)) -> None:
    """Write every marked part anew."""
    for page in pages:
        page.write_text(fill(page.read_text(), results))


def fill(text: str, results: Results) -> str:
    """The page with its marked parts written anew.

    Raises:
        KeyError: a marker names something that there is not.
    """

    def part(found: re.Match[str]) -> str:
        return f"{found[1]}{PARTS[found[2]](results)}\n{found[3]}"

    return _MARKED.sub(part, text)


# -- parts ---------------------------------------------------------------------------------------------------


def headline(results: Results) -> str:
    """The figures of the README's first paragraph about them."""
    latency = metric(results, "latency-100", "raftlog", "p50_ms")
    written, read = (metric(results, work, "raftlog", "records_per_s") for work in ("batch-100", "consume"))
    failover = script("failover")
    if not (latency and written and read and failover):
        return "Not measured."
    return (
        "With records of 100 bytes, where the client and three brokers share "
        f"{results['latency-100']['machine']['cores']} cores:\n"
        f"`send` is acknowledged after {latency['median']:.2f} ms, `send_batch` writes "
        f"{written['median'] / 1e6:.1f} million records a second, and a consumer reads "
        f"{read['median'] / 1e6:.1f} million.\nWhen a leader's broker is killed, the next write is "
        f"acknowledged after {failover['failover']['all']['p50_ms']:.0f} ms."
    )


def side_by_side(results: Results) -> str:
    """What contenders reach in works that users compare: medians."""
    rows = []
    for work, name, text in SIDE_BY_SIDE:
        found = [metric(results, work, each, name) for each in COMPARED]
        if any(found):
            rows.append([text, *(number(each["median"]) if each else "" for each in found)])
    if not rows:
        return "Not measured."
    plots = [f"![{title}](performance/{group}.png)" for group, (title, _) in PLOTTED.items()]
    return "\n\n".join([markdown(["", *(TITLES[each] for each in COMPARED)], rows), *plots])


def cost_table(results: Results) -> str:
    """Processor time of the servers."""
    works = [work for work in WORKS if work.name in ("send-100", "batch-100", "batch-1000", "bulk-1000000")]
    rows = []
    for work in works:
        for name, one in results.get(work.name, {"contenders": {}})["contenders"].items():
            if "skipped" in one:
                continue
            figures = (one[key]["median"] for key in _COSTS)
            rows.append([f"{work.group}, {work.column}", TITLES[name], *map(number, figures)])
    if not rows:
        return "Not measured."
    return markdown(
        ["work", "", "servers, s per million records", "servers, s per GB", "client, s per million"], rows
    )


_COSTS: Final = ("server_cpu_s_per_million", "server_cpu_s_per_gb", "client_cpu_s_per_million")


def tails(results: Results) -> str:
    """p99 of whatever has one."""
    works = [
        work
        for work in WORKS
        if work.group in ("latency", "half-load", "end-to-end") and work.name in results
    ]
    rows = []
    for name, title in TITLES.items():
        found = [results[work.name]["contenders"].get(name, {}).get("p99_ms") for work in works]
        if any(found):
            rows.append([title, *(number(each["median"]) if each else "" for each in found)])
    headings = [work.column if work.group == "latency" else work.group for work in works]
    return markdown(["p99, ms", *headings], rows) if rows else "Not measured."


def solo_table(results: Results) -> str:
    """What raftlog does alone."""
    figures: dict[str, Any] = {}
    for work in SOLO:
        figures |= results.get(work.name, {"contenders": {"raftlog": {}}})["contenders"]["raftlog"]
    rows = [[FIGURES[key], number(figures[key]["median"])] for key in _SHOWN if key in figures]
    return markdown(["", ""], rows) if rows else "Not measured."


_SHOWN: Final = (
    "ack_p50_ms",
    "ack_open_next_p50_ms",
    "ack_64_in_one_p50_ms",
    "ack_64_at_once_p50_ms",
    "gigabytes",
    "replicas",
    "votes_s",
)
"""``partitions.py`` says what 1,000 partitions cost."""


def aims_table(results: Results) -> str:
    """Aims, figures, verdicts; those that matter most in bold."""
    rows = []
    last = None
    for verdict in judge(results):
        what = verdict.aim.what if verdict.aim is not last else ""
        bold = f"**{what}**" if verdict.aim.decides and what else what
        word = f"**{verdict.word}**" if verdict.word == "missed" else verdict.word
        figure = verdict.number if verdict.limit.is_ratio else ""  # any other stands in a table of its own
        rows.append([bold, verdict.limit.text, figure, word])
        last = verdict.aim
    return markdown(["what", "aim", "ratio", ""], rows)


def contenders_table(_results: Results) -> str:
    """Who takes part, and with which settings."""
    return markdown(["contender", "settings"], [[kind.title, kind.settings] for kind in KINDS])


def machine_text(results: Results) -> str:
    """What the figures were measured on."""
    sections = list(results.values())
    if not sections:
        return "Not measured."
    machine = sections[0]["machine"]
    versions = ", ".join(f"{name} {version}" for name, version in machine["packages"].items())
    dates = sorted({section["machine"]["date"] for section in sections})
    rounds = sorted({section["rounds"] for section in sections if len(section["contenders"]) > 1})
    return (
        f"{machine['cores']} cores ({machine['processor']}, {machine['system']}), "
        f"Python {machine['python']}; {versions}. Medians of {' or '.join(map(str, rounds))} rounds, "
        f"measured on {', '.join(dates)}."
    )


def idle_text(results: Results) -> str:
    """What the servers take at rest."""
    idle = next((section["idle_cores"] for section in results.values() if "idle_cores" in section), {})
    return ", ".join(f"{name} {share:.1%}" for name, share in idle.items()) or "not measured"


def transactions_table(_results: Results) -> str:
    """Of ``transactions.py``."""
    found = script("transactions")
    if found is None:
        return "Not measured."
    rows = [
        [name, *(number(one[figure]["median"]) for figure in ("records_per_second", "ratio_to_plain"))]
        for name, one in found["contenders"].items()
    ]
    return markdown(["", "records/s", "of plain"], rows)


def failover_table(_results: Results) -> str:
    """Of ``failover.py``."""
    found = script("failover")
    if found is None:
        return "Not measured."
    keys = ("p50_ms", "max_ms", "back_p50_s")
    rows = [[name, *(number(one[key]) for key in keys)] for name, one in found["failover"].items()]
    counts = found["records"]
    table = markdown(["kills by", "p50 ms", "max ms", "broker back p50 s"], rows)
    return (
        f"{table}\n\n{counts['acknowledged']:,} records acknowledged, {counts['failed']:,} failed, "
        f"{counts['read']:,} read back: {counts['lost']} lost, {counts['doubled']} doubled, "
        f"{counts['moved']} moved."
    )


def brokers_table(_results: Results) -> str:
    """Of ``brokers.py``."""
    found = script("brokers")
    return (
        "Not measured." if found is None else markdown(["brokers", *found["sizes"]], rows_of(found["sizes"]))
    )


def elastic_table(_results: Results) -> str:
    """Of ``elastic.py``."""
    found = script("elastic")
    if found is None:
        return "Not measured."
    rows = [
        [one["step"], f"{one['seconds']:.1f}", number(one["p50_ms"]), number(one["worst_ms"])]
        for one in found["steps"]
    ]
    counts, rate = found["records"], found["records_per_s"]
    table = markdown(["", "settled after s", "acknowledged, p50 ms", "worst ms"], rows)
    return (
        f"{table}\n\n{rate:.0f} records/s: {counts['sent']:,} sent, {counts['failed']} failed, "
        f"{counts['lost']} lost, {counts['doubled']} doubled, {counts['moved']} moved. "
        f"The group read all of them, and {counts['read_again_by_group']:,} again where a member took over "
        "before a commit."
    )


def data_table(_results: Results) -> str:
    """Of ``data.py``."""
    found = script("data")
    if found is None:
        return "Not measured."
    rows = []
    for size, works in found["sizes"].items():
        for name, one in works.items():
            figures = (number(one[key]["median"]) for key in ("records_per_s", "mb_per_s"))
            rows.append([f"`{name}`, {int(size):,} B", *figures])
    return markdown(["", "records/s", "MB/s"], rows)


def columns_table(_results: Results) -> str:
    """Of ``columns.py``."""
    found = script("columns")
    if found is None:
        return "Not measured."
    return markdown(["", "rows/s"], [[name, number(one["median"])] for name, one in found["rates"].items()])


def archive_table(_results: Results) -> str:
    """Of ``archive.py``."""
    found = script("archive")
    if found is None:
        return "Not measured."
    reading, writing, restore = (found.get(part, {}) for part in ("reading", "writing", "restore"))
    rows = []
    for key, what, near in (
        ("consumer_mb_per_s", "one consumer", "near"),
        ("read_topic_mb_per_s", "`read_topic`", "brokers"),
    ):
        for name, rate in reading.get(key, {}).items():
            place = "brokers' disks" if name == near else "the archive"
            rows.append([f"{what}, from {place}, MB/s", number(rate["median"])])
    if writing:
        rows.append(["archiving 10 MB/s, share of a core", f"{writing['cpu']:.1%}"])
        memory = ", ".join(map(number, writing["memory_mb"]))
        rows.append([f"memory of a broker after each quarter of {writing['gb']:g} GB, MB", memory])
    for size, seconds in restore.get("seconds_by_gb", {}).items():
        rows.append([f"start without disks, {size} GB in the archive, s", number(seconds["median"])])
    if "partitions" in found:
        many = found["partitions"]["partitions"]
        rows.append(["the same with 1,000 partitions, until each of them was read, s", number(many)])
    return markdown(["", ""], rows)


def queues_table(_results: Results) -> str:
    """Of ``queues.py``."""
    found = script("queues")
    if found is None:
        return "Not measured."
    titles = {
        "start_p50_ms": "from `put` to the start, p50 ms",
        "start_p99_ms": "p99 ms",
        "put_per_s": "put/s",
        "done_per_s": f"done/s by {found['options'][1]}",
        "results_per_s": "with results",
    }
    keys = [key for key in titles if all(key in one for one in found["queues"].values())]
    rows = [[name, *(number(one[key]) for key in keys)] for name, one in found["queues"].items()]
    columns = ["", *(titles[key] for key in keys)]
    one = found["queues"].get("raftlog", {})
    if "after_kill_s" not in one:
        return markdown(columns, rows)
    kills = sorted(one["after_kill_s"])
    rate, start = number(one["late_done_per_s"]), number(one["late_start_p50_ms"])
    return (
        f"{markdown(columns, rows)}\n\nAfter a million finished tasks, raftlog's workers do {rate} a second. "
        f"With 10,000 delayed tasks as well, a task starts after {start} ms. A killed worker's task "
        f"goes to another worker after {kills[len(kills) // 2]:.2f} s (at most {kills[-1]:.2f} s)."
    )


def serve_table(_results: Results) -> str:
    """Of ``serve.py``."""
    found = script("serve")
    if found is None:
        return "Not measured."
    titles = {
        "start_p50_ms": "from `enqueue_task_sync` to the handler, p50 ms",
        "start_p99_ms": "p99 ms",
        "done_per_s": f"enqueued and done/s, of {found['options'][0]:,}",
        "again_s": "a killed replica's task begins again after, s",
    }
    rows = [[name, *(number(one[key]) for key in titles)] for name, one in found["serve"].items()]
    return markdown(["", *titles.values()], rows)


def losses_table(_results: Results) -> str:
    """Of ``archive_losses.py``."""
    found = script("archive-losses")
    if found is None:
        return "Not measured."
    figures = {
        name: value for part in found.values() if isinstance(part, dict) for name, value in part.items()
    }
    rows = [
        [what, number(figures[name]), f"at most {number(aim)}"]
        for name, (what, aim) in LOSS_AIMS.items()
        if name in figures
    ]
    return markdown(["", "found", "aim"], rows)


def transport_table(_results: Results) -> str:
    """Of ``transport.py``."""
    found = script("transport")
    if found is None:
        return "Not measured."
    keys = ("p50_ms", "p99_ms", "write_mb_per_s", "read_mb_per_s")
    rows = [[way, *(number(one[key]["median"]) for key in keys)] for way, one in found["transports"].items()]
    return markdown(["", "one record, p50 ms", "p99 ms", "send_batch, MB/s", "poll_arrow, MB/s"], rows)


def slow_table(_results: Results) -> str:
    """Of ``slow.py``."""
    found = script("slow")
    if found is None:
        return "Not measured."
    keys = ("p50_ms", "p99_ms", "leader_grew_mb", "slow_one_grew_mb", "caught_up_after_s")
    rows = [
        [slow, *(number(one[key]["median"]) if key in one else "" for key in keys)]
        for slow, one in found["turns"].items()
    ]
    columns = [
        "slow is",
        "p50 ms",
        "p99 ms",
        "leader grew by MB",
        "the slow one by MB",
        "level again after s",
    ]
    sent = found["turns"]["nothing"]["sent_mb"]["median"]
    return f"{markdown(columns, rows)}\n\n{sent:.0f} MB a turn, at {found['mb_per_s']:.0f} MB/s."


def disk_table(_results: Results) -> str:
    """Of ``disk.py``."""
    found = script("disk")
    if found is None:
        return "Not measured."
    rows = [
        [
            kind,
            *(f"{each['median']:.0f} ({each['min']:.0f} to {each['max']:.0f})" for each in groups.values()),
        ]
        for kind, groups in found["mb_per_s"].items()
    ]
    return markdown(["MB/s", *(f"{group} MB a sync" for group in found["mb_per_s"]["log"])], rows)


PARTS: Final[dict[str, Callable[[Results], str]]] = {
    "aims": aims_table,
    "archive": archive_table,
    "archive-losses": losses_table,
    "columns": columns_table,
    "contenders": contenders_table,
    "cost": cost_table,
    "data": data_table,
    "disk": disk_table,
    "brokers": brokers_table,
    "elastic": elastic_table,
    "failover": failover_table,
    **KAFKA_PARTS,
    "headline": headline,
    "idle": idle_text,
    "machine": machine_text,
    "p99": tails,
    "queues": queues_table,
    "scale": solo_table,
    "serve": serve_table,
    "side-by-side": side_by_side,
    "slow": slow_table,
    "transactions": transactions_table,
    "transport": transport_table,
}


# -- plots ---------------------------------------------------------------------------------------------------


def draw(group: str, results: Results, folder: Path) -> None:
    """Bars of the contenders for each work of a group, with whiskers from least to greatest."""
    works = [work for work in WORKS if work.group == group and work.name in results]
    if not works:
        return
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 3.6), dpi=110, layout="constrained")
    axes: Any = figure.subplots()
    names = [name for name in TITLES if any(metric(results, work.name, name, work.metric) for work in works)]
    width = 0.8 / max(len(names), 1)
    for place, name in enumerate(names):
        found = [
            (at, results[work.name]["contenders"].get(name, {}).get(work.metric))
            for at, work in enumerate(works)
        ]
        there = [(at, one) for at, one in found if one is not None]
        medians = [one["median"] for _, one in there]
        spread = [
            [one["median"] - one["min"] for _, one in there],
            [one["max"] - one["median"] for _, one in there],
        ]
        at = [each - 0.4 + (place + 0.5) * width for each, _ in there]
        axes.bar(
            at, medians, width, yerr=spread, label=TITLES[name], color=COLORS[name], ecolor="#444", capsize=2
        )
    axes.set_xticks(range(len(works)), [work.column for work in works])
    axes.set_yscale("log")
    axes.set_title(PLOTTED[group][0])
    axes.set_ylabel(f"{PLOTTED[group][1]} (logarithmic)")
    axes.grid(axis="y", alpha=0.3)
    axes.legend(fontsize=7, loc="center left", bbox_to_anchor=(1.0, 0.5))
    figure.savefig(folder / f"{group}.png", metadata={"Software": None})


if __name__ == "__main__":
    write_tables(read())
