"""Descriptions are displayed as tables in IPython and notebooks."""

import msgspec

import raftlog
from raftlog.client.admin.display import ROWS_MAX, Description


class Part(Description, frozen=True):
    index: int
    size_bytes: int
    faults: dict[int, str] = msgspec.field(default_factory=dict)
    spare: int = 0


class Whole(Description, frozen=True):
    name: str
    config: dict[str, int]
    parts: list[Part]
    start_ms: int = 0
    note: str = ""


class Printer(list):
    """A minimal stand-in for IPython's pretty printer."""

    text = list.append

    def break_(self):
        self.append("\n")


def pretty(described):
    printer = Printer()
    described._repr_pretty_(printer, False)
    return "".join(printer)


def test_descriptions_display_their_fields_and_rows():
    whole = Whole(
        "orders", {"retention_ms": 604_800_000}, [Part(0, 1_200_000), Part(1, 0)], 1_767_258_000_000
    )
    assert pretty(whole).splitlines() == [
        "Whole",
        "  name      orders",
        "  config    retention_ms=7d",
        "  start_ms  2026-01-01 09:00:00Z",
        "",
        "parts",
        "  index  size_bytes",
        "  0      1.2MB",
        "  1      0B",
    ]
    assert msgspec.to_builtins(whole)["parts"][0]["size_bytes"] == 1_200_000
    assert repr(whole).startswith("Whole(name='orders'")


def test_names_are_escaped_and_long_lists_are_truncated():
    whole = Whole("<script>\x1b[2J", {}, [Part(each, 0, {1: "<b>"}) for each in range(1000)], 2**62)
    page = whole._repr_html_()
    assert ("<script" in page, "&lt;script" in page, "1=&lt;b&gt;" in page) == (False, True, True)
    assert "\x1b" not in pretty(whole)
    assert f"the first {ROWS_MAX} of 1000" in page
    assert page.count("<tr>") == 2 + 1 + ROWS_MAX


def test_all_public_descriptions_display_as_tables():
    named = [getattr(raftlog, name) for name in raftlog.__all__ if name.endswith("Description")]
    assert len(named) > 10
    assert all(issubclass(each, Description) for each in (*named, raftlog.Health))
