"""Tests starting and stopping the console, and its access control."""

import sys
from pathlib import Path

import pytest

import raftlog
from raftlog.errors import ConfigError
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_every_page_serves_the_same_file_and_may_load_only_the_consoles_resources(browser: Browser) -> None:
    for path in ("/", "/topics/orders"):
        status, headers, page = browser.ask(path, Authorization="")
        assert (status, b"<main" in page) == (200, True)
        assert "default-src 'none'; script-src 'self'" in headers["Content-Security-Policy"]


def test_api_requests_need_the_token(browser: Browser) -> None:
    assert browser.ask("/api/status")[0] == 200
    assert browser.ask("/api/status", Authorization="")[0] == 401
    assert browser.ask("/api/status", Authorization="Bearer ä")[0] == 401


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "log.example.org"},
        {"Host": "127.0.0.1.example.org:80"},
        {"Host": "127.0.0.1@example.org"},
        {"Host": "[::1"},
        {"Origin": "https://example.org"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
    ],
    ids=str,
)
def test_pages_of_other_origins_get_nothing(browser: Browser, headers: dict[str, str]) -> None:
    status, _, answer = browser.ask("/api/status", **headers)
    assert (status, answer["error"]) == (403, "Refused")


def test_same_origin_requests_are_allowed(browser: Browser) -> None:
    port = browser.console.port
    # The last host is how the console appears through a forwarded port.
    for host in (f"127.0.0.1:{port}", f"localhost:{port}", "localhost:9"):
        assert browser.ask("/api/status", Host=host, Origin=f"http://{host}")[0] == 200


def test_a_notebook_that_shows_the_console_does_not_show_its_token(browser: Browser) -> None:
    token = browser.console.url.partition("token=")[2]
    assert token
    assert token not in repr(browser.console)
    assert str(browser.console.port) in repr(browser.console)


def test_no_process_shows_the_token(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Every user of a machine can read the browser's command line, so the token must not be in it."""
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", lambda url: opened.append(url) or True)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DISPLAY", ":1")
    with raftlog.console(cluster.log) as console:
        assert console.open_browser()
        (redirect_file,) = tmp_path.iterdir()
        assert opened == [redirect_file.as_uri()]
        assert not redirect_file.name.startswith("."), "sandboxed browsers cannot read hidden files"
        assert redirect_file.stat().st_mode & 0o077 == 0
        assert f"url={console.url}" in redirect_file.read_text()
        assert console.url.partition("token=")[2] not in opened[0]
    assert not redirect_file.exists()


def test_console_is_read_only_unless_writing_is_enabled(browser: Browser) -> None:
    status, _, answer = browser.ask("/api/status", "POST", {})
    assert (status, "--write" in answer["message"]) == (403, True)


def test_files_outside_of_the_package_are_not_served(browser: Browser) -> None:
    for path in ("/static/../server.py", "/static/%2e%2e/server.py", "/static/..%2fserver.py"):
        assert b"import" not in browser.ask(path)[2]
    assert b"import" in browser.ask("/static/app.js")[2]


def test_missing_dependency_error_names_the_extra(
    monkeypatch: pytest.MonkeyPatch, cluster: LocalCluster
) -> None:
    monkeypatch.setitem(sys.modules, "aiohttp", None)
    with pytest.raises(ConfigError, match=r"pip install 'raftlog\[console\]'"):
        raftlog.console(cluster.log)


def test_port_in_use_is_reported_and_close_frees_the_port(cluster: LocalCluster) -> None:
    with raftlog.console(cluster.log) as console:
        Browser(console).get("status")
        with pytest.raises(ConfigError, match=f"port {console.port}"):
            raftlog.console(cluster.log, port=console.port)
    console.close()
    with raftlog.console(cluster.log, port=console.port) as again:
        assert Browser(again).get("status")["cluster"] == "local"
