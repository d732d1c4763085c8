"""Schedules whose time passes while the cluster is down, and one that is not due for a long time."""

from __future__ import annotations

from datetime import UTC, datetime

from waiting import until

import raftlog
from tests.stored.fixture import Manifest, read

LEVEL = 7
YEAR_S = 365 * 24 * 3600
DAY_MS = 24 * 3600 * 1000


def daily_cron(manifest: Manifest) -> str:
    due = datetime.fromtimestamp(manifest.due_ms / 1000, UTC)
    return f"{due.minute} {due.hour} * * *"


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("reports")
    cron = daily_cron(manifest)
    log.set_schedule("reports", "daily", b"sales", cron=cron, missed="all", headers=[("trace", b"7")])
    log.set_schedule("reports", "skipped", b"never", cron=cron, missed="skip")
    log.set_schedule("reports", "deleted", b"never", cron=cron)
    log.delete_schedule("reports", "deleted")
    log.set_schedule("reports", "leap", b"later", cron="0 12 29 2 *", timezone="Europe/Berlin")
    log.set_schedule("reports", "sweep", b"later", every=YEAR_S)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    until("the missed task is put", lambda: read(log, "reports"))
    cron = daily_cron(manifest)
    schedules = {each.name: each for each in log.describe_schedules("reports")}
    assert {
        name: (each.value, each.cron, each.timezone, each.every_s) for name, each in schedules.items()
    } == {
        "daily": (b"sales", cron, "UTC", None),
        "skipped": (b"never", cron, "UTC", None),
        "leap": (b"later", "0 12 29 2 *", "Europe/Berlin", None),
        "sweep": (b"later", None, "UTC", YEAR_S),
    }
    assert schedules["daily"].next_ms == schedules["skipped"].next_ms == manifest.due_ms + DAY_MS

    (task,) = read(log, "reports")
    assert (task.key, task.value) == (b"daily", b"sales")
    assert dict(task.headers).items() >= {"trace": b"7", "task.scheduled": b"%d" % manifest.due_ms}.items()
