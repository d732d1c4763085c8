"""Runs a separate cluster on small and unequal disks, through losses, drains and growth, and then fills it.

``profile`` draws the disks and the steps from a seed. ``site`` holds the cluster and its clients. ``changes``
takes the steps and judges the controller, and ``outage`` fills the disks and applies a remedy of the manual.
Start reading at ``run``.

All sizes are about a thousandth of real ones: the disks, the journal (WAL) files, the reserve and the data in
flight.
"""
