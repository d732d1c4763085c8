"""The simulated environment of a cluster: event loop, network, disks and object store."""
