"""Intact records between two corrupt places are either readable, or kept until a user gives them up."""

from contextlib import closing

import pytest

from raftlog.broker.recovery.repair.segment_salvage import SegmentSalvage
from raftlog.client.admin.readiness import why_not_ready
from raftlog.client.admin.topics import Admin
from raftlog.model.consents import LASTING_S
from raftlog.storage.repair.missing_records import _WatchedFile
from tests.broker.archiving.archive_kit import Cutting
from tests.broker.host_kit import TOPIC, Host
from tests.broker.hosting.hosting_kit import (
    NEWEST_RECORDS,
    accept,
    count_copies,
    enable_setting,
    fill_newest_segment,
    problems,
    read_all,
    restart,
    restart_with_damage,
    scrub,
)


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("brokers", [1, 3])
def test_health_says_at_once_that_unproven_records_may_be_intact(brokers: int) -> None:
    with closing(fill_newest_segment(Host(7, brokers, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        for _ in range(2):
            host.loop.run_for(5.0)
            (report,) = problems(host).values()
            assert "offsets 10 to 31 surrounds records that may be intact" in report
            assert "copy the file" in report
            restart_with_damage(host)


def test_unproven_records_are_deleted_only_with_consent() -> None:
    with closing(fill_newest_segment(Host(7, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        host.produce(2)
        remaining = [*range(10), *range(32, host.count)]
        assert read_all(host) == (remaining, [(10, 32)])
        host.loop.run_for(90.0)
        assert count_copies(host, 20) == 3
        (report,) = problems(host).values()
        assert "offsets 10 to 31 surrounds records that may be intact" in report
        assert f"`raftlog accept-loss {TOPIC} " in report
        (loss,) = accept(host)
        assert (loss.cause, loss.start_offset, loss.end_offset) == ("unproven", 10, 32)
        host.wait(lambda: count_copies(host, 20) == 0, 120)
        assert read_all(host) == (remaining, [])
        assert list(problems(host)) == ["missing"]


@pytest.mark.slow
def test_unproven_records_do_not_prevent_a_rolling_restart() -> None:
    with closing(fill_newest_segment(Host(7, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        for broker_id in range(3):
            restart(host, broker_id)
            host.produce(1)
            host.loop.run_for(90.0)
            assert "may be intact" in problems(host)["repair"]
            survey = host.cluster.run(Admin(host.client("admin")).survey(10.0), node="admin")
            assert why_not_ready(*survey, lambda _: True) == ""
        assert count_copies(host, 20) == 3


@pytest.mark.slow
def test_the_setting_lets_consumers_skip_unproven_records_but_deletes_nothing() -> None:
    with closing(fill_newest_segment(Host(7, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        host.loop.run_for(LASTING_S + 90.0)
        enable_setting(host)
        assert read_all(host) == ([*range(10), *range(32, NEWEST_RECORDS)], [])
        host.loop.run_for(90.0)
        assert count_copies(host, 20) == 3
        assert [each.cause for each in accept(host)] == ["unproven"]


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
def test_archiving_waits_for_the_consent(brokers: int) -> None:
    with closing(Cutting(7, brokers)) as host:
        host.loop.run_for(5.0)
        host.cluster.store.is_away = True
        fill_newest_segment(host)
        host.loop.call_later(0.1, setattr, host.cluster.store, "is_away", False)
        restart_with_damage(host, 10, 30)
        host.loop.run_for(120.0)
        assert count_copies(host, 20) == brokers
        assert set(problems(host)) == {"repair", "archive"}
        newest = host.numbers[-1]
        host.wait(lambda: host.numbers[-1] > newest)  # The other partitions are still archived.
        assert [each.cause for each in accept(host)] == ["unproven"]
        host.produce(1)
        host.wait_for_cut(200.0)


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("brokers", [1, 3])
def test_after_a_scrub_only_the_damaged_records_are_lost(brokers: int) -> None:
    with closing(fill_newest_segment(Host(7, brokers, internal_partitions=1))) as host:
        scrub(host)
        restart_with_damage(host, 10, 30)
        assert read_all(host)[1] == [(10, 12), (30, 32)]


def test_a_corrupt_checksum_does_not_cost_the_next_record() -> None:
    with closing(fill_newest_segment(Host(7, 1, internal_partitions=1))) as host:
        log, disk = host.leader.log, host.cluster.disks[0]
        (entry,) = host.cluster.run(log.entries(20, 21, 1))
        path = log.segments[-1].path
        disk.flip(path, disk.content(path).index(entry.crc.to_bytes(4, "big")))
        restart_with_damage(host)
        assert len(read_all(host)[0]) == NEWEST_RECORDS - 1


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "name"), [(_WatchedFile, "read"), (SegmentSalvage, "serve_segment")])
def test_the_repair_does_not_read_each_unproven_record_separately(monkeypatch, owner, name) -> None:
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(name) or original(*arguments))
    with closing(fill_newest_segment(Host(7, internal_partitions=1), 400, 10)) as host:
        restart_with_damage(host, 10, 390)
        assert 0 < len(calls) < 380
