"""The workloads of the simulated year, by name."""

from typing import Final

from simulator.year.workloads.aggregates import Aggregates
from simulator.year.workloads.bounded_reads import BoundedReads
from simulator.year.workloads.consumers import Consumers
from simulator.year.workloads.damage import Damage
from simulator.year.workloads.deployments import Deployments
from simulator.year.workloads.failures import Failures
from simulator.year.workloads.jobs import Jobs
from simulator.year.workloads.kafka import Kafka
from simulator.year.workloads.mirrors import Mirrors
from simulator.year.workloads.once import Once
from simulator.year.workloads.processors import Processors
from simulator.year.workloads.queues import Queues
from simulator.year.workloads.readings import Readings
from simulator.year.workloads.regrouping import Regrouping
from simulator.year.workloads.replays import Replays
from simulator.year.workloads.restores import Restores
from simulator.year.workloads.tables import Tables
from simulator.year.workloads.transactions import Transactions
from simulator.year.workloads.uploads import Uploads
from simulator.year.workloads.windows import Windows
from simulator.year.workloads.workload import Workload

_ALL: Final = (
    Consumers,
    Transactions,
    Once,
    BoundedReads,
    Processors,
    Failures,
    Windows,
    Aggregates,
    Regrouping,
    Readings,
    Uploads,
    Replays,
    Tables,
    Queues,
    Jobs,
    Restores,
    Kafka,
    Mirrors,
    Deployments,
    Damage,
)
WORKLOADS: Final[dict[str, type[Workload]]] = {each.name: each for each in _ALL}
