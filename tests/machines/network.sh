#!/bin/bash
# The first process of the namespaces that contain all test hosts. It runs in the folder with the hosts' disks.
# The bridge has no address, and no interface leads outside.
set -eu
mount -t tmpfs none /run
# From here on, systemd-nspawn and the hosts see only the control group that was created for them.
umount --recursive --lazy /sys/fs/cgroup
mount -t sysfs none /sys
mount -t cgroup2 none /sys/fs/cgroup
ip link add lan type bridge
ip link set lan up
touch started
sleep 4h & # If the tests are killed, the hosts end after this time.
wait
