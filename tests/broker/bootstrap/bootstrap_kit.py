"""A helper that forces the recovery of a simulated cluster."""

from raftlog.broker.recovery.forced.forced_recovery import examine, force_recovery
from raftlog.broker.recovery.forced.loss_assessment import LossAssessment
from tests.broker.host_kit import Host


def recover(host: Host) -> LossAssessment:
    disks = host.cluster.disks

    async def work() -> LossAssessment:
        stores, by_broker, loss = await examine({str(broker_id): disk for broker_id, disk in disks.items()})
        await force_recovery(loss, stores, by_broker, 0, lambda _: None)
        return loss

    loss = host.cluster.run(work(), node="recover")
    for broker_id, disk in list(disks.items()):
        disks[broker_id] = disk.kill()
    return loss
