"""Cases without any fault."""

from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.publications import BUFSTREAM_OFFSETS


@case(
    "healthy",
    published=BUFSTREAM_OFFSETS,
    holds="nothing is lost, and offsets are right",
    minutes=0.5,
    in_test_all=True,
)
def healthy(cluster: Cluster) -> None:
    """Writers, readers, transactions and a group run without any fault."""
    cluster.load(1500 * cluster.rounds, members=1)
    cluster.examine()
