"""Tests the console with a login over TLS, and with archives in an object store and in a broken folder."""

import os
from pathlib import Path

import pytest

pytest.importorskip("selenium", reason="Selenium is not installed: pip install selenium")

from waiting import PATIENCE_S

import raftlog
from raftlog.broker.archiving.volumes import archive_upkeep
from raftlog.config import BrokerConfig
from raftlog.testing import LocalCluster
from tests.archive import s3_servers
from tests.console.browser.pages import Pages
from tests.console.console_kit import console_command

pytestmark = pytest.mark.slow


def test_the_command_logs_in_over_tls(pages: Pages) -> None:
    with LocalCluster(tls=True, users={"ann": "secret"}) as cluster:
        log = cluster.log
        for topic in ("orders", "salaries"):
            log.create_topic(topic)
        log.allow("ann", "read", "topic", "orders")
        with log.producer() as producer:
            producer.send("orders", b"an encrypted order").result(PATIENCE_S)
        login = {
            "RAFTLOG_SERVERS": cluster.servers,
            "RAFTLOG_USER": "ann",
            "RAFTLOG_PASSWORD": "secret",
            "RAFTLOG_CA_FILE": cluster.ca_file,
        }
        with console_command(os.environ | login) as console:
            pages.open(console, "/topics", "All is well")
            pages.until(lambda: pages.texts("a.name") == ["orders"])
            pages.open(console, "/records?topic=orders", "an encrypted order")
            pages.driver.get("about:blank")


def test_an_archive_in_minio_is_shown_with_its_last_check(
    pages: Pages, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archive_upkeep, "FIRST_SCAN_S", 1.0)
    url = f"s3://{s3_servers.BUCKET}/console"
    with s3_servers.minio(tmp_path) as endpoint:
        for name, value in s3_servers.environment(endpoint).items():
            monkeypatch.setenv(name, value)
        with (
            LocalCluster(config=BrokerConfig(archive=url)) as cluster,
            raftlog.console(cluster.log) as console,
        ):
            cluster.log.create_topic("orders", config={"flush": "archive"})
            with cluster.log.producer() as producer:
                producer.send("orders", b"archived").result(PATIENCE_S)
            pages.open(console, "/archive", url)
            pages.wait_for("ago\nlast verified", ".facts")
            pages.wait_for("No faults reported", "table")
            assert s3_servers.SECRET not in pages.text()
            pages.driver.get("about:blank")


def test_an_unwritable_archive_is_shown_with_its_cause(pages: Pages, tmp_path: Path) -> None:
    config = BrokerConfig(archive=tmp_path.as_uri(), archive_interval_ms="1s")
    with LocalCluster(config=config) as cluster, raftlog.console(cluster.log) as console:
        pages.open(console, "/archive", "No faults reported")
        # Permissions would not stop root, so replace the folder for cuts with a file.
        cuts = pages.until(lambda: next(tmp_path.rglob("cuts"), None))
        cuts.rename(cuts.with_name("moved"))
        cuts.touch()
        cluster.log.create_topic("orders")
        pages.wait_for("is not a directory", "table")
        assert "None" not in pages.text()
        assert "0\npartitions" not in pages.text(".facts")
        cuts.unlink()
        cuts.with_name("moved").rename(cuts)
        pages.driver.get("about:blank")
