"""Tests that messages, docstrings, alert rules and the chart name pages and sections that exist.

The site's build checks only the links between pages.
"""

import re
from collections.abc import Iterator

import pytest

from tools import manual

PATTERNS = ("raftlog/**/*.py", "raftlog/**/*.js", "simulator/**/*.py", "examples/**/*.py", "deploy/**/*")
POINTER = re.compile(
    r"""(?:["*](?P<title>[A-Z][^"*]+)["*] in )?"""
    r"""(?<![\w/])(?P<page>(?:docs|contributing)/[\w/-]+\.md)(?:#(?P<anchor>[\w-]+))?"""
)
CONTINUATION = re.compile(r"""["']\n *f?["']""")
"""Matches the break between two parts of a string that continues on the next line."""
COMMENT_MARK = re.compile(r"(?m)^ *# ")


def dead_pointers(text: str) -> Iterator[str]:
    """Yield the pointers in a text whose page or section does not exist."""
    for found in POINTER.finditer(" ".join(COMMENT_MARK.sub("", CONTINUATION.sub("", text)).split())):
        page = manual.ROOT / found["page"]
        section = manual.anchor(found["title"]) if found["title"] else found["anchor"]
        if not page.is_file() or (section and section not in manual.anchors(page)):
            yield found[0]


def test_pointers_to_the_manual_lead_somewhere():
    files = [each for pattern in (*PATTERNS, "*.yaml") for each in manual.ROOT.glob(pattern)]
    texts = {each: manual.read(each) for each in files if each.is_file() and each.suffix != ".pyc"}
    texts = {path: text for path, text in texts.items() if "docs/" in text or "contributing/" in text}
    assert len(texts) > 30
    assert [(manual.name_of(path), each) for path in texts for each in dead_pointers(texts[path])] == []


@pytest.mark.parametrize(
    ("text", "is_dead"),
    [
        ("see docs/operate/monitor.md#alerts", False),
        ('follow "Alerts" in docs/operate/monitor.md', False),
        ("see docs/MONITORING.md", True),
        ("see docs/operate/monitor.md#alarms", True),
        ("See *Alarms* in docs/operate/monitor.md", True),
        ('# Follow "Alarms"\n# in docs/operate/monitor.md', True),
        ("'follow \"Alarms\" in '\n    'docs/operate/monitor.md'", True),
    ],
)
def test_dead_pointers_are_found(text, is_dead):
    assert bool(list(dead_pointers(text))) is is_dead
