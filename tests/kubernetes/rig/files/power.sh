#!/bin/bash
# Turns a node on, or cuts its power. This script runs inside the rig, in its state folder.
# Usage: power.sh on|off NUMBER
set -eu
number=$2
case $1 in
  on)
    setsid unshare --net --pid --mount --uts --ipc --fork --kill-child --mount-proc \
      bash files/node.sh "$number" &>> "log/node$number.log" < /dev/null &
    pid=$!
    echo $pid > "node$number/pid"
    while [ "/proc/$pid/ns/net" -ef /proc/self/ns/net ]; do sleep 0.1; done
    # The fixed hardware address keeps the other nodes' ARP caches valid when this node returns.
    ip link add "node$number" type veth peer name eth0 address "02:00:00:00:00:0$number" netns $pid
    ip link set "node$number" master br0 up
    ip route replace "10.244.$number.0/24" via "10.250.0.1$number"
    ;;
  off)
    # The link goes first, so that no peer is told that its connections have ended.
    ip link delete "node$number"
    kill -KILL "$(cat "node$number/pid")"
    rm "node$number/pid"
    ;;
esac
