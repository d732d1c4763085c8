#!/bin/bash
# Process 1 of a node's namespaces. It runs containerd, the kubelet and kube-proxy.
# Node N has the address 10.250.0.1N, and its pods have 10.244.N.0/24. Usage: node.sh NUMBER
set -eu
number=$1 state=$PWD
[ $$ = 1 ] || { echo "This script must run as process 1 of new namespaces."; exit 1; }

hostname "node$number"
until ip link show eth0 &> /dev/null; do sleep 0.1; done
ip link set lo up
ip address add "10.250.0.1$number/24" dev eth0
ip link set eth0 up
ip route add default via 10.250.0.1 # The control plane has no route out.
for folder in node?; do
  other=${folder#node}
  [ "$other" = "$number" ] || ip route add "10.244.$other.0/24" via "10.250.0.1$other"
done

mount -t tmpfs tmpfs /run
mount --bind "node$number/lib" /var/lib
mount --bind "node$number/log" /var/log
mount --make-rshared /run
mount --make-rshared /var/lib

# /proc/sys is read-only, except for net/, which belongs to this network namespace.
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
echo 1 > /proc/sys/net/ipv4/ip_forward
if [ -w /proc/sys/vm/overcommit_memory ] || findmnt --types cgroup,cgroup2 --output VFS-OPTIONS | grep -q ^rw; then
  echo "The machine's kernel settings or cgroups are writable inside the rig, so this node does not start."
  exit 1
fi

# The kubelet exits if it cannot set these kernel settings. It therefore sees plain files that already have the
# values that it wants. The kernel's own settings stay as they are.
mkdir -p /run/rig/cni /run/rig/registries/_default /run/rig/registries/docker.io
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  name=${setting%=*}
  echo "${setting#*=}" > "/run/rig/${name##*/}"
  mount --bind -o ro "/run/rig/${name##*/}" "/proc/sys/$name"
done

# With --rootless, runc runs a container without a cgroup if it cannot create one.
printf '#!/bin/sh\nexec %s --rootless=true "$@"\n' "$(command -v runc)" > /run/rig/runc
chmod +x /run/rig/runc
# An attempt to pull an image fails at once, on the node itself.
echo 'server = "http://127.0.0.1:9"' | tee /run/rig/registries/{_default,docker.io}/hosts.toml > /dev/null
cat > /run/rig/cni/10-rig.conflist << END
{
  "cniVersion": "0.4.0",
  "name": "rig",
  "plugins": [{
    "type": "ptp",
    "ipam": {"type": "host-local", "subnet": "10.244.$number.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
  }]
}
END

containerd --config "$state/files/containerd.toml" &>> "log/containerd$number.log" &
until ctr version &> /dev/null; do sleep 0.5; done
kubelet --config "$state/files/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "10.250.0.1$number" \
  --node-labels "topology.kubernetes.io/zone=zone-$(((number - 1) % 3))" &>> "log/kubelet$number.log" &
# The zeros keep kube-proxy from changing kernel settings.
kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode iptables --cluster-cidr 10.244.0.0/16 --oom-score-adj 0 \
  --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 \
  &>> "log/proxy$number.log" &

# Process 1 must stay, and collect the processes that lose their parents.
set +e
while :; do sleep 1000 & wait $!; done
