"""Tests the manual's page names and its generated site."""

import re
import shutil
import subprocess
import sys
from collections import Counter

import pytest

from tools import manual

FOREIGN = re.compile(
    r"<(?!a\b)\w+\b[^>]*\b(?:src|href)=\"(?:https?:)?//[^>]*|(?:url\(|@import )[\"']?(?:https?:)?//"
)


def test_names_of_pages_differ_in_more_than_case():
    """Otherwise a clone on a case-insensitive file system (macOS, Windows) would have only one of them."""
    names = Counter(manual.name_of(page).lower() for page in manual.pages())
    assert [name for name, count in names.items() if count > 1] == []


def test_the_pages_for_users_have_lower_case_names_in_a_folder():
    names = [manual.name_of(page) for page in manual.hand_written() if page.name != "README.md"]
    assert [name for name in names if not re.fullmatch(r"docs/[a-z]+/[a-z-]+\.md", name)] == []


def test_the_index_links_to_all_pages():
    index = manual.DOCS / "README.md"
    linked = {index.parent / each.partition("#")[0] for each in manual.links(manual.read(index))}
    assert {page for page in manual.hand_written() if manual.DOCS in page.parents} - {index} - linked == set()


@pytest.mark.parametrize("page", manual.for_contributors(), ids=manual.name_of)
def test_the_links_of_the_pages_for_contributors_lead_somewhere(page):
    for link in manual.links(manual.read(page)):
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        assert target.exists(), link
        assert not anchor or anchor in manual.anchors(target), link


def test_an_example_is_found_on_whichever_page():
    assert "producer.transaction()" in manual.example("transaction")
    with pytest.raises(LookupError, match="found 0"):
        manual.example("none")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--site-dir", str(folder)]
    subprocess.run(command, cwd=manual.ROOT, check=True)
    return folder


@pytest.mark.slow
def test_the_api_pages_show_signatures_and_link_the_names_in_docstrings(site):
    page = manual.read(site / "docs" / "reference" / "api-log.html")
    once = page[page.index('id="raftlog.Log.once"') :]
    assert "-&gt; OnceTransaction" in re.sub("<.*?>", "", once)
    assert 'href="#raftlog.Log.producer"' in once
    assert 'href="errors.html#producerfenced"' in once
    assert "positions_for_commit" not in manual.read(site / "docs" / "reference" / "api-classes.html")
    pages = site.glob("docs/reference/api*.html")
    assert [page.name for page in pages if re.search(r":(meth|func|class|attr):", manual.read(page))] == []


@pytest.mark.slow
def test_the_site_shows_warnings_as_boxes(site):
    assert '<div class="admonition warning">' in manual.read(site / "docs" / "process" / "basics.html")
    assert [page.name for page in site.rglob("*.html") if "<p>[!" in manual.read(page)] == []


@pytest.mark.slow
def test_the_site_loads_nothing_from_other_hosts(site):
    files = [*site.rglob("*.html"), *site.rglob("*.css")]
    assert len(files) > len(manual.pages())
    assert [found for each in files for found in FOREIGN.findall(manual.read(each))] == []
    assert FOREIGN.search('<link rel="stylesheet" href="https://fonts.example.org/css">')


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("node") is None, reason="node is not installed")
def test_the_search_takes_names_questions_and_beginnings(site):
    questions = {
        "What do I do about NotRunning?": "docs/reference/errors.html#notrunning",
        "retention_ms": "docs/reference/settings.html#retention_ms",
        "production checklist": "docs/operate/machines.html#production-checklist",
        "poison pill": "docs/process/failures.html#a-bad-record",
        "UnstableOff": "docs/reference/errors.html#unstableoffsets",
    }
    command = ["node", str(manual.ROOT / "tests/manual/ask_search.js"), str(site), *questions]
    hits = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    assert [line.partition(" ")[0] for line in hits] == list(questions.values())
