"""The contenders: the systems and client configurations that the benchmarks compare.

Each contender implements the interface in :mod:`contenders.base`. Contenders that run on the same servers
share a *system*. This package may import raftlog, ray and other clients, but does not depend on the workloads
or on the code that writes the result pages.
"""
