"""Draws the two bar charts of bench/RESULTS.md. Bars are medians, and lines span all rounds."""

from collections.abc import Sequence
from statistics import median
from typing import Any, Final

from _blocks import LATENCY_ROWS, LOAD_ROWS, Figures, mid

_COLORS: Final = {"raftlog": "#3f6fb5", "nats": "#9aa5b1", "kafka": "#e0993e"}


def _new_figure(height: float) -> Any:
    from matplotlib.figure import Figure

    return Figure(figsize=(8, height), dpi=120, layout="constrained")


def _bar(axes: Any, place: float, height: float, name: str, rounds: Sequence[float], digits: int) -> Any:
    """Draw and label the bar of one contender."""
    axes.plot([min(rounds), max(rounds)], [place, place], color="#222", linewidth=1)
    axes.annotate(mid(rounds, digits), (max(rounds), place), (5, 0), textcoords="offset points", va="center")
    return axes.barh(place, median(rounds), height, color=_COLORS[name.partition("-")[0]])


def _finish(axes: Any, title: str, labels: Sequence[str]) -> None:
    axes.set_title(title, loc="left", fontsize=11)
    axes.set_yticks(range(len(labels)), labels)
    axes.set_ylim(len(labels) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right"]].set_visible(False)
    axes.margins(x=0.08)


def latency(figures: Figures) -> Any:
    """Return the chart of the times until a record is acknowledged."""
    unsynced = [name for name in LATENCY_ROWS if name.endswith("-unsynced")]
    groups = {"Synced": [name for name in LATENCY_ROWS if name not in unsynced], "Not synced": unsynced}
    figure = _new_figure(4.0)
    panels = figure.subplots(2, sharex=True, height_ratios=[len(names) for names in groups.values()])
    for axes, (title, names) in zip(panels, groups.items(), strict=True):
        for place, name in enumerate(names):
            _bar(axes, place, 0.7, name, figures["latency"][name]["ack_p50_ms"], digits=2)
        _finish(axes, title, [LATENCY_ROWS[name] for name in names])
    panels[-1].set_xlabel("milliseconds until one record is acknowledged (lower is better)")
    return figure


def kafka(figures: Figures) -> Any:
    """Return the chart of the Kafka client's throughput when both systems sync."""
    figure = _new_figure(4.2)
    axes = figure.subplots()
    for place, load in enumerate(LOAD_ROWS):
        bars = [
            _bar(axes, place + shift, 0.38, name, figures["loads"][load][name]["mb_per_s"], digits=3)
            for shift, name in ((-0.2, "raftlog-synced"), (0.2, "kafka-synced"))
        ]
    _finish(
        axes, "confluent-kafka, both systems synced", [title.replace("`", "") for title in LOAD_ROWS.values()]
    )
    axes.set_xlabel("MB a second (higher is better)")
    figure.legend(bars, ["raftlog", "Kafka"], loc="upper right", ncols=2, frameon=False, borderaxespad=0.1)
    return figure


CHARTS: Final = {"latency": latency, "kafka": kafka}
"""Maps a part to the function that draws its chart."""
