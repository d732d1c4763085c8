#!/bin/bash
# boot.sh NUMBER DEBIAN WHEELS PYTHON: runs the host 192.0.2.NUMBER, with systemd as its first process, until it is turned off.
set -eu
number=$1 debian=$2 wheels=$3 python=$4
name=host$number root=$PWD/$1/root

mkdir -p "$number"/{root,disk,work}
mountpoint -q "$root" || mount -t overlay none -o "lowerdir=$debian,upperdir=$number/disk,workdir=$number/work" "$root"
if [[ ! -e $root/home/ray ]]; then
  chroot "$root" useradd --create-home --shell /bin/bash --uid 4242 --password '*' ray
  echo 'ray ALL=(ALL) NOPASSWD: ALL' > "$root/etc/sudoers.d/ray"
  echo "$name" > "$root/etc/hostname"
  tr -d - < /proc/sys/kernel/random/uuid > "$root/etc/machine-id"
  printf '127.0.0.1 localhost\n192.0.2.%s %s\n' "$number" "$name" > "$root/etc/hosts"
  echo 'nameserver 127.0.0.1' > "$root/etc/resolv.conf"
  echo "* $(cat "$root/etc/ssh/ssh_host_ed25519_key.pub")" > "$root/etc/ssh/ssh_known_hosts"
  printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' > "$root/etc/pip.conf"
  rm -f "$root"/etc/systemd/system/timers.target.wants/*
  # These settings are those of `keep_to_itself` in tests/ray/ray_nodes.py. Without them, Ray would try to query the
  # clouds' metadata addresses and to send usage reports.
  printf '%s\n' RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=http://127.0.0.1:9/ AWS_EC2_METADATA_DISABLED=true \
    > "$root/etc/environment"
  echo 'provider: {type: local}' > "$root/home/ray/ray_bootstrap_config.yaml"
  # All hosts share one machine's memory and processors.
  printf '%s\n' RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES=200000000 RAY_worker_niceness=0 >> "$root/etc/environment"
  install -D key.pub "$root/home/ray/.ssh/authorized_keys"
  chown -R 4242:4242 "$root/home/ray"
fi

ip netns add "$name"
ip link add "port$number" type veth peer name eth0 address "02:00:00:00:00:$number" netns "$name"
ip link set "port$number" master lan up
ip -n "$name" address add "192.0.2.$number/24" dev eth0
ip -n "$name" link set eth0 up
ip -n "$name" link set lo up

group=$(mktemp -d "/sys/fs/cgroup/$name-XXXX")
chmod 755 "$group"
echo 0 > "$group/cgroup.procs"
# /tmp is on the host's disk, as on most servers. Debian empties it at boot.
SYSTEMD_NSPAWN_TMPFS_TMP=0 systemd-nspawn --boot --quiet --directory="$root" --machine="$name" --register=no --keep-unit \
  --network-namespace-path="/run/netns/$name" --resolv-conf=off --timezone=off --link-journal=no --console=read-only \
  --rlimit="NOFILE=1024:$(ulimit -Hn)" --bind-ro="$wheels:/srv/wheels" --bind-ro="$python:/srv/python" \
  --bind="$PWD/archive:/srv/archive" &
echo $! > "$number/pid"
wait || true
ip link delete "port$number"
ip netns delete "$name"
rm "$number/pid"
