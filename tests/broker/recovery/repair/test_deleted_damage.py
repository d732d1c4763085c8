"""Damaged records that ``delete_records`` has passed count as given up."""

from contextlib import closing

import pytest

from raftlog.broker.recovery.loss.loss_guard import LossGuard
from raftlog.client.admin.sync_methods import AllMethods
from simulator.environment.page_cache import PAGE_BYTES
from tests.broker.archiving.archive_kit import Cutting
from tests.broker.host_kit import TOPIC, Host
from tests.broker.hosting.hosting_kit import (
    NEWEST_RECORDS,
    accept,
    acknowledge_all,
    count_copies,
    fill_newest_segment,
    meet_fault,
    problems,
    read_all,
    restart,
    restart_with_damage,
)

with_any_replicas = pytest.mark.parametrize("brokers", [1, 3])
pytestmark = pytest.mark.slow


def delete_before(host: Host, offset: int) -> None:
    deleting = AllMethods(host.client("admin")).delete_records(TOPIC, {(TOPIC, 0): offset})
    host.cluster.run(deleting, node="admin")


def add_bad_sector(host: Host) -> None:
    for broker_id, disk in host.cluster.disks.items():
        disk.make_unreadable(host.replica(broker_id).log.segments[0].path, 2 * PAGE_BYTES)
    meet_fault(host)


@with_any_replicas
def test_archiving_continues(brokers: int) -> None:
    with closing(Cutting(7, brokers)) as host:
        host.loop.run_for(5.0)
        host.cluster.store.is_away = True
        fill_newest_segment(host)
        host.loop.call_later(0.1, setattr, host.cluster.store, "is_away", False)
        restart_with_damage(host, 10, 30)
        host.loop.run_for(120.0)
        assert "archive" in problems(host)
        delete_before(host, 35)
        host.produce(1)
        host.wait_for_cut(200.0)
        assert problems(host) == {}
        assert read_all(host) == (list(range(35, NEWEST_RECORDS + 1)), [])


@with_any_replicas
def test_a_bad_sector_needs_no_consent(brokers: int) -> None:
    with closing(fill_newest_segment(Host(7, brokers, internal_partitions=1))) as host:
        add_bad_sector(host)
        assert "repair" in problems(host)
        delete_before(host, 20)
        host.wait(host.is_equal)
        assert accept(host, dry_run=True) == []
        host.loop.run_for(40.0)
        assert problems(host) == {}
        for broker_id in range(brokers):
            restart(host, broker_id)
            host.produce(1)
        host.loop.run_for(40.0)
        assert problems(host) == {}
        assert read_all(host) == (list(range(20, host.count)), [])


def test_deletions_before_the_damage_do_not_repeat_the_costly_check(monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Cutting(7, 1)) as host:
        host.loop.run_for(5.0)
        host.cluster.store.is_away = True
        fill_newest_segment(host)
        host.loop.call_later(0.1, setattr, host.cluster.store, "is_away", False)
        restart_with_damage(host, 10, 30)
        host.loop.run_for(120.0)
        checks: list[object] = []
        postpone = LossGuard.postpone
        monkeypatch.setattr(LossGuard, "postpone", lambda *args: checks.append(postpone(*args)))
        for offset in range(1, 11):
            delete_before(host, offset)
            host.loop.run_for(30.0)
        assert "archive" in problems(host)
        assert len(checks) == 0


def test_a_replica_that_was_down_during_the_deletion_returns() -> None:
    with closing(fill_newest_segment(Host(7, 3, internal_partitions=1))) as host:
        add_bad_sector(host)
        down = next(each for each in host.cluster.brokers if each != host.leader_id)
        host.cluster.kill_broker(down)
        host.wait(lambda: host.leader_id is not None)
        delete_before(host, 20)
        host.loop.run_for(40.0)
        host.cluster.start_broker(down)
        host.loop.run_for(120.0)
        assert problems(host) == {}


@with_any_replicas
def test_the_part_of_a_range_that_is_not_deleted_still_needs_a_consent(brokers: int) -> None:
    with closing(fill_newest_segment(Host(7, brokers, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        delete_before(host, 15)
        host.loop.run_for(90.0)
        assert count_copies(host, 20) == brokers
        assert [(each.cause, each.start_offset, each.end_offset) for each in accept(host)] == [
            ("unproven", 15, 32)
        ]
        acknowledge_all(host)
        host.loop.run_for(90.0)
        assert problems(host) == {}


@with_any_replicas
@pytest.mark.parametrize("offset", [15, 35])
def test_an_acknowledged_report_does_not_return(brokers: int, offset: int) -> None:
    with closing(fill_newest_segment(Host(7, brokers, internal_partitions=1))) as host:
        restart_with_damage(host, 10, 30)
        assert accept(host)
        acknowledge_all(host)
        delete_before(host, offset)
        for broker_id in range(brokers):
            host.loop.run_for(60.0)
            assert problems(host) == {}
            restart(host, broker_id)
        host.loop.run_for(60.0)
        assert problems(host) == {}
