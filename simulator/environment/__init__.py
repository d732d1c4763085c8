"""The simulated surroundings of a cluster: event loop, network, disks and object store."""
