"""Writes the files of deploy/kuberay that follow from others: ``python -m tools.make_kuberay``."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path
from typing import Final

DEPLOY: Final = Path(__file__).parents[1] / "deploy"

_MONITORING: Final = """\
# For a Prometheus of the Prometheus Operator: scrapes the pods of raycluster.yaml, and has raftlog's alerts.
#
#     kubectl apply -f deploy/kuberay/monitoring.yaml        # in the namespace of the RayCluster
#
# Prometheus takes only objects whose labels its podMonitorSelector and ruleSelector name. With the chart
# kube-prometheus-stack, write the name of your Helm release after both `release:` below.
#
# Made from deploy/grafana/alerts.yaml by `python -m tools.make_kuberay`.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: raftlog
  labels: { release: prometheus }
spec:
  selector:
    matchLabels: { ray.io/cluster: raftlog } # the head too, where the metadata actor runs
  podMetricsEndpoints:
    - port: metrics # KubeRay gives each pod this port
      interval: 15s
      authorization: # Ray's token, which KubeRay keeps in a secret with the cluster's name
        credentials: { name: raftlog, key: auth_token }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: raftlog
  labels: { release: prometheus }
spec:
"""
_ROCKSDB_HEAD: Final = """\
# raycluster.yaml without Redis: Ray's head keeps what it knows in RocksDB, on a claim that KubeRay makes.
#
# That is alpha in Ray and in KubeRay. It needs KubeRay 1.7, whose operator runs with
# --feature-gates=GCSFaultToleranceEmbeddedStorage=true. Follow the first lines of raycluster.yaml with this
# file, and leave out the secret for Redis. A RayCluster that exists cannot change from one to the other.
#
# Made from raycluster.yaml by `python -m tools.make_kuberay`.
"""
_ROCKSDB: Final = """\
  # Brokers go on serving while the head is away, and are found when it is back with its claim.
  gcsFaultToleranceOptions:
    backend: rocksdb
    storage: { size: 8Gi }
"""
_HEAD_OWNS_CLAIM: Final = """\
        securityContext:
          fsGroup: 100 # of the image's user: the claim is writable for it
          fsGroupChangePolicy: OnRootMismatch
"""


def monitoring() -> str:
    """A PodMonitor, and the alerts as a PrometheusRule."""
    alerts = (DEPLOY / "grafana/alerts.yaml").read_text()
    return _MONITORING + textwrap.indent(alerts[alerts.index("groups:\n") :], "  ")


def without_redis() -> str:
    """The RayCluster and what belongs to it, with RocksDB in the place of Redis."""
    first, *others = (DEPLOY / "kuberay/raycluster.yaml").read_text().split("---\n")
    cluster = first[first.index("apiVersion:") :]
    cluster = re.sub(r"(?s)  # What Ray knows.*?(?=  headGroupSpec:)", _ROCKSDB, cluster)
    cluster = cluster.replace("  workerGroupSpecs:\n", f"{_HEAD_OWNS_CLAIM}  workerGroupSpecs:\n")
    return _ROCKSDB_HEAD + "---\n".join([cluster, *(each for each in others if "raftlog-redis" not in each)])


FILES: Final = {"monitoring.yaml": monitoring, "raycluster-rocksdb.yaml": without_redis}

if __name__ == "__main__":
    for name, make in FILES.items():
        (DEPLOY / "kuberay" / name).write_text(make())
