"""The contents of the generated blocks in the README and in the manual."""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Callable, Iterable, Sequence
from statistics import median, mode
from typing import Any, Final, NamedTuple

Results = dict[str, Any]
"""Maps the name of a part to its stored result."""
Figures = dict[str, Any]

PAGE_WIDTH: Final = 140
HEADLINE_PARTS: Final = ("latency", "kafka", "pipeline", "peers", "failover")
BASELINE: Final = "1.9.0"
"""The release with which windows and joins are compared."""
LATENCY_ROWS: Final = {
    "raftlog": "raftlog",
    "raftlog-lingering": "raftlog, if nobody waits for the result",
    "raftlog-kafka": "raftlog, Kafka client",
    "raftlog-actor": "raftlog, through actor calls",
    "nats-synced": "NATS JetStream",
    "kafka-synced": "Kafka",
    "raftlog-unsynced": "raftlog",
    "nats-unsynced": "NATS JetStream",
    "kafka-unsynced": "Kafka",
}
LOAD_ROWS: Final = {
    "send-100": "`produce`, 100 B",
    "batch-100": "`produce_batch`, 100 B",
    "batch-1000": "`produce_batch`, 1 KB",
    "partitions-64": "`produce_batch`, 100 B, 64 partitions",
    "bulk-100000": "`produce`, 100 KB",
    "consume": "`consume`, 100 B",
}
_LATENCY_COLUMNS: Final = {
    "ack_p50_ms": "acknowledged, median ms",
    "ack_p99_ms": "p99 ms",
    "end_to_end_p50_ms": "at the consumer, median ms",
    "end_to_end_p99_ms": "p99 ms",
}
_NAMES: Final = {"ray": "Ray", "celery": "Celery", "quixstreams": "Quix Streams", "bytewax": "Bytewax"}


class Block(NamedTuple):
    """A generated block: the parts whose results it needs, and the function that returns its text."""

    parts: tuple[str, ...]
    render: Callable[[Results], str]


# -- formatting


def number(value: float, digits: int = 3) -> str:
    """Round to ``digits`` significant digits, and format the result without an exponent."""
    rounded = float(f"{value:.{digits}g}")
    if rounded == 0:
        return "0"
    return f"{rounded:,.{max(0, digits - 1 - math.floor(math.log10(abs(rounded))))}f}"


def mid(values: Sequence[float], digits: int = 3) -> str:
    """Format the median of the rounds."""
    return number(median(values), digits)


def ratio(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Return the ratio of two medians."""
    return median(ours) / median(theirs)


def ratio_with_range(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """Format the ratio of two medians, and the lowest and highest ratio within one round."""
    text = f"{ratio(ours, theirs):.2f}"
    if len(ours) == 1:
        return f"{text} (one run)"
    rounds = [one / other for one, other in zip(ours, theirs, strict=True)]
    return f"{text} ({min(rounds):.2f}-{max(rounds):.2f})"


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table whose first column is text, and whose other columns are numbers."""
    lines = [columns, ["---", *["---:"] * (len(columns) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def paragraph(text: str) -> str:
    """Wrap a paragraph to the width of the pages."""
    return textwrap.fill(text, PAGE_WIDTH, break_on_hyphens=False)


def processor(conditions: Figures) -> str:
    """Describe the cores on which a part was measured."""
    name = re.sub(r"\((R|TM)\)| Processor| @", "", conditions["processor"])
    return f"{conditions['cores']} cores of {name}"


def machine(conditions: Figures) -> str:
    """Describe the machine on which a part was measured."""
    return f"{processor(conditions)}, {conditions['memory_gb']} GB, Python {conditions['python']}"


def usual_machine(results: Results) -> str:
    """Describe the machine on which most parts were measured."""
    return mode(machine(each["conditions"]) for each in results.values())


def named_machine(results: Results) -> str:
    """Return the sentence that names the machine for all tables."""
    return paragraph(
        f"Unless its note names another machine, a table was measured on {usual_machine(results)}."
    )


def section(part: str, content: Callable[[Figures], str]) -> Block:
    """Return a block that shows the figures of one part, and ends with their date and conditions."""

    def render(results: Results) -> str:
        found = results[part]["conditions"]
        versions = ", ".join(f"{_NAMES.get(name, name)} {each}" for name, each in found["versions"].items())
        other = "" if machine(found) == usual_machine(results) else f"{machine(found)}, "
        source = paragraph(
            f"*`make bench ARGS={part}`, {found['date']}: {other}"
            f"syncs of {number(found['sync_ms'], 2)} ms, {versions}.*"
        )
        return f"{content(results[part]['figures'])}\n\n{source}"

    return Block((part,), render)


# -- the README


def headline(results: Results) -> str:
    """Return the README's figures, each beside one other system's, and the machine that measured them."""
    latency, loads = results["latency"]["figures"]["latency"], results["kafka"]["figures"]["loads"]
    acks = [latency[name]["ack_p50_ms"] for name in ("raftlog", "kafka-synced")]
    writes, reads = (
        [loads[load][name]["mb_per_s"] for name in ("raftlog-synced", "kafka-synced")]
        for load in ("send-100", "consume")
    )
    backlog = results["pipeline"]["figures"]["backlog"]
    beside_flink = [with_costs(backlog[name])["per_core_s"] for name in ("raftlog", "flink")]
    library, *beside_library = closest_library(results["peers"]["figures"])
    comparisons = [
        ("one record is replicated, synced and acknowledged", "Kafka", acks, "ms"),
        ("a Kafka client writes records of 100 bytes, synced", "Kafka", writes, "MB/s"),
        ("a Kafka client reads them", "Kafka", reads, "MB/s"),
        ("`live.py` counts clicks, per core used", "Apache Flink", beside_flink, "records/s"),
        ("`live.py` counts one partition's clicks, per core used", library, beside_library, "records/s"),
    ]
    rows = [
        [title, f"{mid(ours, 2)} {unit}", f"{other}: {mid(theirs, 2)} {unit}"]
        for title, other, (ours, theirs), unit in comparisons
    ]
    faults = results["failover"]["figures"]["faults"]
    killed, silent = (mid(faults[name]["stall_ms"], 2) for name in ("killed", "silent"))
    machines = " or ".join(sorted({processor(results[part]["conditions"]) for part in HEADLINE_PARTS}))
    return "\n\n".join(
        [
            paragraph(f"Each median was measured with all clients and servers on one machine: {machines}."),
            table(["", "raftlog", "in the same run"], rows),
            paragraph(f"Writes resume {killed} ms after a leader is killed, and {silent} ms after it hangs."),
        ]
    )


def with_costs(rounds: Figures) -> Figures:
    """Add a contender's time for each record, alone and with the broker's, and its rate for each core."""
    own = [1e6 / each for each in rounds["per_cpu_s"]]
    total = [sum(both) for both in zip(own, rounds["broker_us"], strict=True)]
    return {**rounds, "worker_us": own, "total_us": total, "per_core_s": [1e6 / each for each in total]}


def closest_library(figures: Figures) -> tuple[str, list[float], list[float]]:
    """Return the Python library that comes closest to raftlog, and raftlog's and its rates for each core."""
    pairs = []
    for backlog in figures["backlogs"]:
        rates = {name: with_costs(each)["per_core_s"] for name, each in backlog["rounds"].items()}
        ours = rates.pop("raftlog")
        pairs += [
            ("Quix Streams" if name == "quix" else "Bytewax", ours, each) for name, each in rates.items()
        ]
    return min(pairs, key=lambda pair: ratio(*pair[1:]))


# -- the manual


def request_sizing(results: Results) -> str:
    """Work out the number of brokers for many small producers, by the two rules of the page on sizing."""
    most = results["producers"]["figures"]["loads"]["most"]["raftlog"]
    requests_per_s, cores_max = 2000, 0.6
    cores = requests_per_s * median(most["cpu_us"]) / 1e6
    by_time = max(3, math.ceil(cores / cores_max) + 1)
    half_rate = median(most["per_s"]) / 2
    by_rate = max(3, math.ceil(3 * requests_per_s / half_rate))
    return paragraph(
        f"For example, 50 web servers that each send 40 records of 200 bytes a second write only 0.4 MB/s, "
        f"but make {requests_per_s:,} requests a second. At the benchmark's {mid(most['cpu_us'], 2)} µs "
        f"each, those take {number(cores, 2)} cores, for which the first rule gives {by_time} brokers. Half "
        f"of the benchmark's highest rate is {number(half_rate)} requests a second, so the second rule gives "
        f"{by_rate} brokers. You need the larger number, which is {max(by_time, by_rate)}."
    )


def latency_table(figures: Figures, title: str, names: Iterable[str]) -> str:
    """Return a table of these contenders' latencies."""
    rows = [
        [LATENCY_ROWS[name], *(mid(figures["latency"][name][key], 2) for key in _LATENCY_COLUMNS)]
        for name in names
    ]
    return table([title, *_LATENCY_COLUMNS.values()], rows)


def latency(figures: Figures) -> str:
    """Show the latency of single records on every system."""
    unsynced = [name for name in LATENCY_ROWS if name.endswith("-unsynced")]
    synced = [name for name in LATENCY_ROWS if name not in unsynced]
    chart = "![Bar chart of the median times until a record is acknowledged](charts/latency.png)"
    return "\n\n".join(
        [latency_table(figures, "synced", synced), latency_table(figures, "not synced", unsynced), chart]
    )


def catch_up(figures: Figures) -> str:
    """Show how soon a writer's records are acknowledged while many consumers catch up."""
    titles = {
        "raftlog-synced": "raftlog, synced",
        "kafka-synced": "Kafka, synced",
        "kafka-unsynced": "Kafka, not synced",
    }
    columns = {
        "ack_p50_ms": "acknowledged, median ms",
        "ack_p99_ms": "p99 ms",
        "ack_max_ms": "slowest, ms",
        "caught_up_s": "seconds until all have caught up",
    }
    rounds = figures["rounds"]
    rows = [[title, *(mid(rounds[name][metric], 2) for metric in columns)] for name, title in titles.items()]
    p99_ratio = ratio_with_range(*(rounds[name]["ack_p99_ms"] for name in ("raftlog-synced", "kafka-synced")))
    summary = paragraph(
        f"The writer sends {figures['writes_per_s']} records a second, while {figures['consumers']} "
        f"consumers read {figures['batches']:,} batches each. raftlog's p99 is {p99_ratio} times that of the "
        "synced Kafka."
    )
    return f"{table(['', *columns.values()], rows)}\n\n{summary}"


def commits(figures: Figures) -> str:
    """Show how soon a commit returns, and how soon its record reaches a consumer."""
    titles = {
        "raftlog": "raftlog",
        "raftlog-kafka": "raftlog, Kafka client",
        "kafka-synced": "Kafka, synced",
        "kafka-unsynced": "Kafka, not synced",
    }
    columns = {
        "returned_p50_ms": "the commit returns, median ms",
        "returned_p99_ms": "p99 ms",
        "received_p50_ms": "at the consumer, median ms",
        "received_p99_ms": "p99 ms",
    }
    rows = [
        [title, *(mid(figures["delays"][name][metric], 2) for metric in columns)]
        for name, title in titles.items()
    ]
    return table(["", *columns.values()], rows)


def throughput(figures: Figures) -> str:
    """Show the throughput of raftlog's own client."""
    titles = {
        "send": "`send`",
        "send_batch": "`send_batch`, 10,000 records a call",
        "poll": "`poll`",
        "poll_arrow": "`poll_arrow`",
    }
    tcp, actor = figures["rates"]["tcp"], figures["rates"]["actor"]
    rows = [
        [title, mid(tcp[name]), number(median(tcp[name]) * figures["value_bytes"] / 1e6), mid(actor[name])]
        for name, title in titles.items()
    ]
    return table(["", "records/s", "MB/s", "records/s through actor calls"], rows)


def clients(figures: Figures) -> str:
    """Show the processor time of raftlog's client beside confluent-kafka's."""
    titles = {
        "keys": "`send`, bytes, 5,000 keys",
        "unique": "`send`, bytes, unique keys",
        "dicts": "`send`, dicts, string keys",
        "none": "the same with one `None`",
        "no-keys": "`send`, bytes, no keys",
        "large": "`send`, 1 MB",
        "batch": "`send_batch`",
        "poll": "`poll`",
        "json": "`poll` and `json()`",
        "poll-large": "`poll`, 1 MB",
    }
    times = {
        name: (each["raftlog"]["cpu_us"], each["confluent"]["cpu_us"])
        for name, each in figures["rows"].items()
    }
    rows = []
    for name, title in titles.items():
        lingering = times.get(f"{name}, default linger")
        cells = mid(times[name][0], 2), mid(times[name][1], 2), ratio_with_range(*times[name])
        rows.append([title, *cells, "" if lingering is None else ratio_with_range(*lingering)])
    return table(["µs for each record", "raftlog", "confluent-kafka", "ratio", "with a linger of 5 ms"], rows)


def load_cells(load: Figures, ours: str, theirs: str) -> list[str]:
    """Return the throughput of raftlog and of Kafka under one load, and their ratio."""
    rates = load[ours]["mb_per_s"], load[theirs]["mb_per_s"]
    return [*map(mid, rates), ratio_with_range(*rates)]


def kafka(figures: Figures) -> str:
    """Show the throughput of the Kafka client on both systems."""
    loads = figures["loads"]
    rows = [
        [
            title,
            *load_cells(loads[name], "raftlog-synced", "kafka-synced"),
            *load_cells(loads[name], "raftlog-unsynced", "kafka-unsynced"),
        ]
        for name, title in LOAD_ROWS.items()
    ]
    tls = ratio(*(loads["batch-1000"][name]["mb_per_s"] for name in ("raftlog-tls", "raftlog-synced")))
    return "\n\n".join(
        [
            table(
                [
                    "MB/s",
                    "raftlog, synced",
                    "Kafka, synced",
                    "ratio",
                    "raftlog, not synced",
                    "Kafka, not synced",
                    "ratio",
                ],
                rows,
            ),
            "![Bar chart of the throughput when both systems sync](charts/kafka.png)",
            f"With TLS between the client and the brokers, raftlog reaches {tls:.0%} of its synced rate "
            "for values of 1 KB.",
        ]
    )


def producers(figures: Figures) -> str:
    """Show the highest rate of single records, and the cost of a light load."""
    titles = {
        "raftlog": "raftlog, synced",
        "raftlog-kafka": "raftlog, Kafka port, synced",
        "nats-synced": "NATS JetStream, synced",
        "kafka-synced": "Kafka, synced",
        "nats-unsynced": "NATS JetStream, not synced",
        "kafka-unsynced": "Kafka, not synced",
    }
    most, light = figures["loads"]["most"], figures["loads"]["light"]
    rows = [
        [
            title,
            mid(most[name]["per_s"]),
            mid(most[name]["cpu_us"], 2),
            *(mid(light[name][key], 2) for key in ("cpu_us", "ack_p50_ms", "ack_p99_ms")),
        ]
        for name, title in titles.items()
    ]
    columns = [
        "",
        "most requests/s",
        "servers' processor time per record, µs",
        f"the same at {figures['light_per_s']:,} requests/s",
        "median ms at that rate",
        "p99 ms",
    ]
    sending, empty = (figures["tasks"][name]["per_s"] for name in ("one-record", "empty"))
    tasks = paragraph(
        f"Ray runs {mid(sending)} tasks a second that each open a producer, send one record and close the "
        f"producer. That is {ratio_with_range(sending, empty)} times Ray's rate for empty tasks."
    )
    return "\n\n".join([table(columns, rows), producers_evidence(figures), tasks])


def producers_evidence(figures: Figures) -> str:
    """Give the ratio to Kafka's default with its range, and show that the comparison was fair."""
    most, steps = figures["loads"]["most"], figures["kafka_warm_up"]
    rates = zip(most["raftlog-kafka"]["per_s"], most["kafka-unsynced"]["per_s"], strict=True)
    ratios = [ours / theirs for ours, theirs in rates]
    generator = max(median(each["generator_cores"]) for each in most.values())
    warm_up = "Kafka was not warmed up."
    if steps:
        warm_up = (
            f"Kafka first ran this workload for {number(steps[-1]['at_s'], 2)} s, until its rate and "
            "its cost had levelled off."
        )
    return paragraph(
        f"On its Kafka port, raftlog takes {median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f}) times "
        f"as many requests as a Kafka that does not sync. {warm_up} "
        f"The load generator used at most {generator:.0%} of a core."
    )


def network(figures: Figures) -> str:
    """Show both systems across the delayed network."""
    trip = figures["round_trip"]
    rows = [
        [LOAD_ROWS[name], *load_cells(load, "raftlog-kafka", "kafka-synced")]
        for name, load in figures["loads"].items()
    ]
    return "\n\n".join(
        [
            f"During the run, a round trip took {number(trip['p50_ms'])} ms at the median and "
            f"{number(trip['p99_ms'], 2)} ms at p99.",
            latency_table(figures, "lower is better", ["raftlog", "raftlog-kafka", "kafka-synced"]),
            table(["MB/s, higher is better", "raftlog, Kafka client", "Kafka", "ratio"], rows),
        ]
    )


def process(figures: Figures) -> str:
    """Show the throughput of exactly-once processing."""
    rates = {name: each["records_per_s"] for name, each in figures["copy"].items()}
    small, large = figures["sizes"]
    rows = [["plain loop, without transactions", mid(rates["plain"]), "", "", ""]]
    if default := rates.get("process-default"):
        share = ratio_with_range(default, rates["plain"])
        rows.append(["`log.process`, default settings", mid(default), share, "", ""])
    for title, ours, theirs in (
        (f"`log.process`, `batch_records={small:_}`", rates["process"], rates["kafka"]),
        (f"`log.process`, `batch_records={large:_}`", rates["process-large"], rates["kafka-large"]),
    ):
        rows.append(
            [
                title,
                mid(ours),
                ratio_with_range(ours, rates["plain"]),
                mid(theirs),
                ratio_with_range(ours, theirs),
            ]
        )
    return table(
        ["", "records/s", "ratio to the plain loop", "Kafka's loop, records/s", "ratio to Kafka"], rows
    )


def models(figures: Figures) -> str:
    """List the figures of models. They have different units, so they do not share a table."""
    ours, theirs = (
        number(figures["embeddings"][f"{name}_texts_per_s"], 2) for name in ("raftlog", "ray_data")
    )
    busy, added_ms = figures["saturation"]["share_in_model"], number(figures["latency"]["added_ms"], 2)
    items = [
        f"**A real model.** all-MiniLM-L6-v2 in one actor embeds {ours} texts a second. The same class in "
        f"Ray Data's `map_batches` embeds {theirs}, and computes the same vectors.",
        f"**Utilization.** A worker with a backlog spends {busy:.0%} of its time inside a model that takes "
        "50 ms for each batch.",
        "**Added latency.** At 50 records a second, the median time from reading a record to reading its "
        f"result is {added_ms} ms, plus the 5 ms that the model itself takes.",
        "**Calls to a service.** An `async` function that waits 100 ms, with `threads=128`, handles "
        f"{number(figures['waits']['records_per_s'])} records a second. Without any overhead, 128 "
        "concurrent calls would handle 1,280.",
    ]
    return "\n".join(
        textwrap.fill(each, PAGE_WIDTH, initial_indent="- ", subsequent_indent="  ") for each in items
    )


def jobs(figures: Figures) -> str:
    """Show the cost of windows and joins with large backlogs, beside the baseline and Flink."""
    rows = []
    for job in figures["jobs"].values():
        for records, rounds in job["loads"].items():
            costs = {name: with_costs(each)["total_us"] for name, each in rounds.items()}
            row = [job["title"], f"{int(records):,}", mid(costs["raftlog"])]
            for other in (BASELINE, "flink"):
                if other in costs:
                    row += [mid(costs[other]), ratio_with_range(costs[other], costs["raftlog"])]
                else:
                    row += ["", ""]
            rows.append(row)
    others = (
        f"raftlog {BASELINE}",
        "raftlog's lead",
        f"Apache Flink {figures['flink_version']}",
        "raftlog's lead",
    )
    return table(
        ["processor time of worker and broker for each record, µs", "records", "raftlog", *others], rows
    )


def million_keys(figures: Figures) -> str:
    """Show the memory and the largest transaction of a window with very many keys."""
    ((records, rounds),) = figures["jobs"]["million-keys"]["loads"].items()
    titles = {
        "peak_mb": "the worker's peak memory, MB",
        "transaction_mb": "the most that one transaction writes to the state or the sink, MB",
        "total_us": "processor time of worker and broker for each record, µs",
    }
    rows = [
        [title, *(mid(with_costs(rounds[name])[metric]) for name in ("raftlog", BASELINE))]
        for metric, title in titles.items()
    ]
    return table([f"{int(records):,} keys in one window", "raftlog", f"raftlog {BASELINE}"], rows)


def paths(figures: Figures) -> str:
    """Show each workload's figures beside those of the earlier release, which may lack some."""
    rows = []
    for rounds in figures.values():
        for title, ours in rounds["raftlog"].items():
            theirs = rounds[BASELINE].get(title)
            rows.append(
                [title, mid(ours), *([mid(theirs), ratio_with_range(ours, theirs)] if theirs else ["", ""])]
            )
    return table(["", "raftlog", f"raftlog {BASELINE}", "ratio"], rows)


def pipeline(figures: Figures) -> str:
    """Show the README's pipeline beside Flink."""

    def compared(heading: str, rounds: Figures, titles: dict[str, str], digits: int) -> str:
        rows = []
        for metric, title in titles.items():
            ours, theirs = rounds["raftlog"][metric], rounds["flink"][metric]
            rows.append([title, mid(ours, digits), mid(theirs, digits), ratio_with_range(ours, theirs)])
        return table([heading, "raftlog", f"Apache Flink {figures['flink_version']}", "ratio"], rows)

    rates = {
        "per_s": "records/s",
        "per_core_s": "records per second of processor time, with the broker's",
        "worker_us": "the job's processor time for each record, µs",
        "broker_us": "the broker's processor time for each record, µs",
    }
    costs = {
        "cores": "cores that the job uses",
        "broker_cores": "cores that the broker, the producer and the consumer use",
        "delay_s": "delay of a window's results, median s",
        "delay_max_s": "longest delay, s",
    }
    backlog = f"a backlog of {figures['records']:,} records"
    steady = f"{figures['per_s']} records a second (lower is better)"
    rounds = {name: with_costs(each) for name, each in figures["backlog"].items()}
    tables = compared(backlog, rounds, rates, 3), compared(steady, figures["steady"], costs, 2)
    return "\n\n".join(tables)


def peers(figures: Figures) -> str:
    """Show the README's pipeline beside Bytewax and Quix Streams."""
    titles = {
        "raftlog": "raftlog: exactly once, with replicated state",
        "quix": "Quix Streams: exactly once, with replicated state",
        "bytewax": "Bytewax: at least once, with snapshots on a local disk",
        "bytewax, no recovery": "Bytewax: loses its state and position in a crash",
    }
    columns = {
        "per_s": "records/s",
        "windows": "windows closed",
        "per_core_s": "records/s for each core, with the broker's",
    }
    tables = []
    for backlog in figures["backlogs"]:
        heading = f"{figures['records']:,} clicks, about {backlog['clicks_per_window']} in each window"
        rounds = {name: with_costs(each) for name, each in backlog["rounds"].items()}
        rows = [[title, *(mid(rounds[name][key]) for key in columns), ""] for name, title in titles.items()]
        for row, name in zip(rows[1:], list(titles)[1:], strict=True):
            row[-1] = ratio_with_range(rounds["raftlog"]["per_core_s"], rounds[name]["per_core_s"])
        tables.append(table([heading, *columns.values(), "raftlog's lead"], rows))
    return "\n\n".join(tables)


def operators(figures: Figures) -> str:
    """Show the cost of each kind of window and join, and in parentheses that of the baseline."""

    def cell(rounds: Figures | None) -> str:
        if rounds is None:
            return ""
        ours, earlier = (mid(with_costs(rounds[name])["total_us"], 2) for name in ("raftlog", BASELINE))
        return f"{ours} ({earlier})"

    found = figures["jobs"].values()
    loads = list(dict.fromkeys(load for job in found for load in job["loads"]))
    titles = [
        f"live, {figures['per_s']} records a second" if load == "live" else f"a backlog of {int(load):,}"
        for load in loads
    ]
    rows = [[job["title"], *(cell(job["loads"].get(load)) for load in loads)] for job in found]
    return table([f"processor time of worker and broker for each record, µs (in {BASELINE})", *titles], rows)


def live(figures: Figures) -> str:
    """Show the cost of slow and idle pipelines, and the speed of ``read_topic`` on small batches."""
    cores = {"no topics and no pipeline": figures["rest"]}
    for per_s, each in figures["rates"].items():
        cores[f"a producer of {per_s} records a second"] = each["producer"]
        cores[f"a producer of {per_s} records a second, and the pipeline"] = each["pipeline"]
    cores[f"{figures['pipelines']} idle pipelines"] = figures["idle"]
    costs = [[title, f"{each['brokers']:.3f}", f"{each['program']:.3f}"] for title, each in cores.items()]
    reads = [
        [f"written in batches of {int(size):,}", mid(rounds["records_per_s"])]
        for size, rounds in figures["reads"].items()
    ]
    heading = f"`raftlog.read_topic`, {figures['records']:,} records"
    return "\n\n".join(
        [table(["cores in use", "three brokers", "the program"], costs), table([heading, "records/s"], reads)]
    )


def state(figures: Figures) -> str:
    """Show the speed of windows, and of loading state."""
    titles = {
        "copy": "raftlog, one output for each record and no state",
        "window": f"raftlog, a tumbling window over {figures['windows_keys']:,} keys",
        "quix": "Quix Streams, the same window",
    }
    rows = [
        [title, *(mid(figures["windows"][name][key]) for key in ("per_s", "per_cpu_s"))]
        for name, title in titles.items()
    ]
    speed = table(["", "records/s", "records per second of the worker's processor time"], rows)
    workloads = {
        "hopping": "one key in a 24-hour window that hops each minute",
        "few open": f"one key that opens {figures['open_windows']:,} tumbling windows",
        "many open": f"one key that opens {4 * figures['open_windows']:,} tumbling windows",
    }
    shapes = table(
        ["other windows", "records per second of processor time"],
        [[title, mid(figures["shapes"][name]["per_cpu_s"])] for name, title in workloads.items()],
    )
    sizes = {"tenth": figures["load_keys"] // 10, "all": figures["load_keys"]}
    loading = table(
        [
            "keys with a small value and a timer",
            "seconds of processor time to load",
            "bytes of memory per key",
        ],
        [
            [
                f"{keys:,}",
                mid([keys / each for each in figures["load"][name]["per_cpu_s"]], 2),
                mid(figures["load"][name]["bytes_per_key"], 2),
            ]
            for name, keys in sizes.items()
        ],
    )
    note = paragraph("A worker loads a partition's state when it is assigned that partition:")
    return "\n\n".join([speed, shapes, note, loading])


def queues(figures: Figures) -> str:
    """Show the rates and the latencies of task queues."""
    titles = {
        "raftlog": "raftlog",
        "nats, synced": "NATS JetStream",
        "celery, redis synced": "Celery with Redis",
    }

    def rows(digits: int, *keys: str) -> list[list[str]]:
        return [
            [title, *(mid(figures["queues"][name][key], digits) for key in keys)]
            for name, title in titles.items()
        ]

    done = f"done by {figures['workers']} workers"
    rates = table(
        ["tasks/s, higher is better", "enqueued one at a time", done, "done, and the return value stored"],
        rows(3, "put_one_per_s", "done_per_s", "results_per_s"),
    )
    times = table(
        ["from `put` until the task starts, lower is better", "median ms", "p99 ms"],
        rows(2, "start_p50_ms", "start_p99_ms"),
    )
    ours, theirs = (mid(figures["queues"][name]["put_per_s"]) for name in ("raftlog", "nats, synced"))
    bulk = paragraph(
        f"A caller that has many tasks need not wait for each. raftlog's `put_many` enqueues {ours} tasks a "
        f"second, and NATS {theirs} with up to 1,000 in flight."
    )
    return "\n\n".join([rates, bulk, times])


def ray_data(figures: Figures) -> str:
    """Show the rates of Ray Data."""
    titles = {
        "read_topic": "`raftlog.read_topic`",
        "read_kafka": "`ray.data.read_kafka` on Kafka",
        "write_topic": "`raftlog.write_topic`",
    }
    rows = [[title, mid(figures["rates"][name]["records_per_s"])] for name, title in titles.items()]
    return table([f"{figures['records']:,} records", "records/s"], rows)


def columns(figures: Figures) -> str:
    """Show the rates of decoding and encoding typed columns."""
    rates = {name: number(each["median"]) for name, each in figures["rates"].items()}
    rows = [[name, rates[name], rates[f"{name}, written"]] for name in ("JSON", "Avro", "Protobuf")]
    titles = {
        "JSON, without a schema": "JSON, with an inferred schema",
        "JSON, 1 % do not fit": "JSON, where 1% of the values do not match the schema",
        "JSON, one by one for a function in the model": "JSON, with a validator in the pydantic model",
        "JSON, json.loads alone": "for comparison: `json.loads` on each value",
    }
    return table(
        ["rows/s", "decoded", "encoded"], rows + [[title, rates[name], ""] for name, title in titles.items()]
    )


def tables(figures: Figures) -> str:
    """Describe the speed and memory of ``log.table``."""
    load = figures["load"]["raftlog"]
    return paragraph(
        f"`log.table` loads {figures['keys']:,} keys of 12 bytes with values of 100 bytes at "
        f"{mid(load['keys_per_s'], 2)} keys a second. Besides the keys and values themselves, the "
        f"process grows by {mid(load['extra_bytes_per_key'], 2)} bytes for each key."
    )


def scrubbing(figures: Figures) -> str:
    """Show what scrubbing adds to the latency of writes."""
    p99 = figures["p99_ms"]
    rows = [
        [name, mid(each), "" if name == "off" else ratio_with_range(each, p99["off"])]
        for name, each in p99.items()
    ]
    return table(["scrubbing", "p99 of a write, ms", "ratio"], rows)


def once(figures: Figures) -> str:
    """Show the cost of ``log.once``, in an empty cluster and in one that remembers many ids."""
    titles = {
        "plain_ms": "a plain producer with one record, ms",
        "block_ms": "a block with one record, ms",
        "repeat_ms": "a repeated block, ms",
        "blocks_per_s": "blocks per second, 32 at a time",
        "memory_mb": "memory of a broker, MB",
        "snapshot_ms": "pause for a coordinator's snapshot, ms",
        "health_ms": "`raftlog.health`, ms",
        "console_ms": "the console's overview and transactions, ms",
        "list_ms": "`raftlog transactions list --all`, ms",
        "point_ms": "a restore point that uploads the ids, ms",
        "pause_ms": "longest pause while snapshots are saved and uploaded, ms",
        "archive_mb": "the archive after that, MB",
        "restart_ms": "a killed broker has caught up, ms",
        "restore_ms": "the cluster is restored from its archive, ms",
    }
    columns = figures["ids"]
    rows = [[title, *(mid(each[name], 2) for each in columns.values())] for name, title in titles.items()]
    return table(["", *(f"{int(ids):,} ids" for ids in columns)], rows)


def mirror(figures: Figures) -> str:
    """Compare the speed and the memory of ``log.mirror`` and MirrorMaker 2."""
    titles = {"mirror": "`log.mirror`", "mirrormaker": f"MirrorMaker 2 of Kafka {figures['kafka_version']}"}
    rows = [
        [titles[name], mid(each["per_s"], 2), mid(each["per_cpu_s"], 2), number(max(each["memory_mb"]), 2)]
        for name, each in sorted(figures["copiers"].items())
    ]
    return table(["copier", "records/s", "records per second of its processor time", "peak memory, MB"], rows)


def failover(figures: Figures) -> str:
    """Show how long writes stall in a failover."""
    stalls = {name: figures["faults"][name]["stall_ms"] for name in ("killed", "silent")}
    titles = {"killed": "is killed (SIGKILL)", "silent": "falls silent (SIGSTOP)"}
    rows = [[titles[name], mid(each, 2), number(max(each), 2)] for name, each in stalls.items()]
    counts = paragraph(
        f"Each fault was applied {len(stalls['killed'])} times. All {figures['records']['sent']:,} "
        "records were acknowledged, and were read back exactly once at their offsets."
    )
    return (
        table(["the leader's broker", "writes resume after, median ms", "longest ms"], rows) + "\n\n" + counts
    )


def sizing(figures: Figures) -> str:
    """Show the memory and processor time of brokers."""
    rest, *loads = figures["loads"].values()
    rows = [["none", mid(rest["memory_mb"], 2), mid(rest["cores"], 1), ""]]
    rows += [
        [
            f"{mid(each['mb_per_s'], 2)} MB/s",
            *(mid(each[key], 2) for key in ("memory_mb", "cores", "cpu_ms_per_mb")),
        ]
        for each in loads
    ]
    titles = [
        "load",
        "memory of the largest broker, MB",
        "cores used by all three",
        "processor time of all three, ms per MB",
    ]
    others = paragraph(
        f"The metadata actor, of which a cluster has one, uses {mid(rest['metadata_actor_mb'], 2)} MB. "
        "At the highest load, the compressed records on each replica, keys included, take "
        f"{median(loads[-1]['stored_share']):.2f} times the size of the uncompressed values."
    )
    return f"{table(titles, rows)}\n\n{others}"


def partitions(figures: Figures) -> str:
    """Show the costs of many partitions."""
    titles = {
        "created_s": "seconds to create the topic, until all partitions have a leader",
        "restart_s": "seconds to restart all brokers after SIGKILL, until all partitions have a leader",
        "kb_per_replica": "memory for each replica, KB",
        "idle_percent": "processor use of the busiest broker while idle, % of a core",
    }
    sizes = figures["partitions"]
    rows = [[title, *(mid(each[key], 2) for each in sizes.values())] for key, title in titles.items()]
    return table(["partitions", *(f"{int(count):,}" for count in sizes)], rows)


BLOCKS: Final = {
    "machine": Block(("latency",), named_machine),
    "headline": Block(HEADLINE_PARTS, headline),
    "request-sizing": Block(("producers",), request_sizing),
    "latency": section("latency", latency),
    "throughput": section("throughput", throughput),
    "clients": section("clients", clients),
    "kafka": section("kafka", kafka),
    "catch-up": section("catch-up", catch_up),
    "producers": section("producers", producers),
    "network": section("network", network),
    "commits": section("commits", commits),
    "process": section("process", process),
    "models": section("models", models),
    "jobs": section("jobs", jobs),
    "pipeline": section("pipeline", pipeline),
    "peers": section("peers", peers),
    "operators": section("operators", operators),
    "million-keys": section("million-keys", million_keys),
    "paths": section("paths", paths),
    "live": section("live", live),
    "state": section("state", state),
    "queues": section("queues", queues),
    "ray-data": section("ray-data", ray_data),
    "columns": section("columns", columns),
    "table": section("table", tables),
    "failover": section("failover", failover),
    "mirror": section("mirror", mirror),
    "once": section("once", once),
    "scrub": section("scrub", scrubbing),
    "sizing": section("sizing", sizing),
    "partitions": section("partitions", partitions),
}
