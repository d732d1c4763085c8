"""Tests the Deployments pages in a real browser, with a stand-in for the supervisor."""

import threading

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

import raftlog
from raftlog.client.admin.descriptions import ProcessorDescription
from raftlog.errors import NotRunning
from tests.console.deployment_kit import FakeReader, after_failed_deploy, console_with, loop, status

pytestmark = pytest.mark.slow

MARKUP = '<img src=x onerror="document.title=1"><b>bold</b>'
GROUP = f"a&b #{MARKUP}"


def has_markup(pages):
    return pages.driver.execute_script("return document.querySelector('body img[src=x], body b') !== null")


def test_pages_show_a_users_text_as_text_and_link_to_groups(pages, cluster):
    log = cluster.log
    log.create_topic("texts")
    log.commit_offsets(GROUP, {("texts", 0): 0})
    processor = ProcessorDescription("working", 5, None, f"processor {MARKUP}", 3, [])
    loops = (loop(GROUP, processor=processor), loop("workers", "queue", "videos"), loop("", "own"))
    error = f"OSError: \x1b[2J{MARKUP}{'x' * 300}"
    embed = after_failed_deploy("embed", error, ("echo", MARKUP), loops=loops, detail=f"detail {MARKUP}")
    with console_with(log, FakeReader([embed, status("lake", state="paused")])) as console:
        pages.open(console, "/", "Deployments")
        pages.type("gp")
        pages.wait_for(f"version 2 did not start: OSError: \\u001b[2J{MARKUP}", "main")
        assert not has_markup(pages)
        pages.find("tbody a", "embed").click()
        pages.wait_for("The deploy of version 2 failed", ".failure")
        assert pages.text(".failure").count("version 2") == 1
        for text in (f"detail {MARKUP}", f"processor {MARKUP}", f"echo '{MARKUP}'", "10.0.0.7 (abababab)"):
            assert text in pages.text("main")
        assert not has_markup(pages)
        assert "RAFTLOG_CLUSTER=local raftlog deployments pause embed" in pages.texts(".command code")
        assert pages.texts("table[aria-label='Groups'] td:first-child") == [GROUP, "workers"]
        assert (
            pages.find("tbody a", "workers")
            .get_attribute("href")
            .endswith("/queue?topic=videos&group=workers")
        )
        pages.find("tbody a", "a&b").click()
        pages.wait_for("offsets behind", "main")
        assert pages.text("h1") == GROUP
        with pages.as_phone():
            for path in ("/deployments", "/deployments/embed"):
                pages.open(console, path, "version 2 did not start")
                overflow = (
                    "return document.documentElement.scrollWidth - document.documentElement.clientWidth"
                )
                assert pages.driver.execute_script(overflow) <= 0, path
        pages.driver.get("about:blank")


def test_an_outage_replaces_what_the_page_showed_before(pages, cluster):
    reader = FakeReader([])
    with console_with(cluster.log, reader) as console:
        pages.open(console, "/deployments", "This cluster has no deployments")
        reader.result = NotRunning(f"no response {MARKUP}")
        pages.wait_for(f"Cause: no response {MARKUP}", "[role=alert]")
        assert "no deployments" not in pages.text("main")
        assert not has_markup(pages)
        reader.result = [status("embed")]
        pages.find("tbody a", "embed").click()
        pages.wait_for("replicas running", "main")
        reader.result = NotRunning("no response")
        pages.wait_for("Cannot get the state of the deployments", "[role=alert]")
        assert "replicas running" not in pages.text("main")
        reader.result = []
        pages.wait_for("there is no deployment 'embed'", "[role=alert]")
        pages.driver.get("about:blank")
    assert {each["source"] for each in pages.errors()} == {"network"}


def test_a_slow_supervisor_and_a_crashed_processor_are_shown_as_such(pages, cluster):
    working = loop("embed", processor=ProcessorDescription("working", 5, None, None, None, []))
    crashed = status("embed", state="restarting", running=0, loops=(working,))
    released = threading.Event()
    with console_with(cluster.log, FakeReader(lambda: released.wait() and [crashed])) as console:
        try:
            for path in ("/deployments", "/deployments/embed"):
                pages.open(console, path, "Waiting for the deployment supervisor")
        finally:
            released.set()
        pages.wait_for("last reported as working", "table[aria-label='Groups']")
        pages.driver.get("about:blank")


def test_pages_are_hidden_without_access_to_ray(pages, cluster):
    with raftlog.console(cluster.log) as console:
        for path in ("/deployments", "/deployments/embed"):
            pages.open(console, path, "Page not found")
        pages.type("?")
        pages.wait_for("Queues", "dialog")
        assert "Deployments" not in pages.text()
        pages.driver.get("about:blank")


def test_a_stalled_deployment_names_its_group(pages, cluster):
    detail = f"group {GROUP} has made no progress for 10m"
    loops = (loop("clean"), loop(GROUP, "stream", is_stalled=True))
    with console_with(
        cluster.log, FakeReader([status("lake", state="stalled", detail=detail, loops=loops)])
    ) as console:
        pages.open(console, "/deployments", detail)
        pages.find("tbody a", "lake").click()
        pages.wait_for(detail, ".failure")
        assert pages.texts("table[aria-label='Groups'] .state") == ["stalled"]
        assert not has_markup(pages)
        pages.driver.get("about:blank")
