#!/bin/bash
# Process 1 of the rig's outer namespaces. It runs the control plane, and the bridge that connects the nodes.
# No interface leads out of this network namespace, and it has no default route.
# The working directory is the rig's state folder. Usage: control-plane.sh NODES CRD_FOLDER
set -eu
nodes=$1 crds=$2
[ $$ = 1 ] || { echo "This script must run as process 1 of new namespaces."; exit 1; }

hostname control
mount -t tmpfs tmpfs /run
ip link set lo up
ip link add br0 type bridge
ip address add 10.250.0.1/24 dev br0
ip link set br0 up
echo 1 > /proc/sys/net/ipv4/ip_forward # This setting belongs to the new network namespace.
echo "nameserver 10.250.0.1" > resolv.conf
mount --bind resolv.conf /etc/resolv.conf

# Inside the rig, the machine's cgroups, /sys and kernel settings are read-only. This affects only this mount namespace.
for target in $(findmnt --raw --noheadings --output TARGET --submounts /sys); do
  mount -o remount,bind,ro "$target"
done
mount --bind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys

names=IP:10.250.0.1,IP:10.96.0.1,DNS:kubernetes,DNS:kubernetes.default,DNS:kubernetes.default.svc
names+=,DNS:kubernetes.default.svc.cluster.local
openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -subj /CN=rig -days 30 \
  -addext keyUsage=critical,keyCertSign 2> /dev/null
openssl req -newkey rsa:2048 -nodes -keyout api.key -subj /CN=api 2> /dev/null |
  openssl x509 -req -CA ca.crt -CAkey ca.key -days 30 -out api.crt -extfile <(echo "subjectAltName=$names")
openssl genrsa -out service-accounts.key 2048
token=$(openssl rand -hex 16)
echo "$token,admin,admin,system:masters" > tokens.csv
kubectl config set-cluster rig --server https://10.250.0.1:6443 --certificate-authority ca.crt --embed-certs
kubectl config set-credentials admin --token "$token"
kubectl config set-context rig --cluster rig --user admin
kubectl config use-context rig

# etcd keeps its data in memory, so that a busy disk does not slow down the API server.
etcd --data-dir /run/etcd --logger zap --log-level warn \
  --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 &> log/etcd.log &
# The feature WatchList needs a newer etcd.
kube-apiserver --etcd-servers http://127.0.0.1:2379 --feature-gates WatchList=false \
  --advertise-address 10.250.0.1 --bind-address 10.250.0.1 --service-cluster-ip-range 10.96.0.0/16 \
  --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
  --service-account-key-file service-accounts.key --service-account-signing-key-file service-accounts.key \
  --service-account-issuer https://kubernetes.default.svc --kubelet-preferred-address-types InternalIP \
  &> log/apiserver.log &
until kubectl get --raw /readyz &> /dev/null; do
  kill -0 $! || { tail log/apiserver.log; exit 1; }
  sleep 1
done
kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file ca.crt \
  --service-account-private-key-file service-accounts.key --flex-volume-plugin-dir "$PWD/flex" \
  &> log/controller-manager.log &
kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 &> log/scheduler.log &
coredns -conf files/Corefile &> log/coredns.log &

for number in $(seq "$nodes"); do
  bash files/power.sh on "$number"
done

# KubeRay's operator is a plain process here. It reaches Services through the last node, which tests never turn off.
ip route add 10.96.0.0/16 via "10.250.0.1$nodes"
kubectl apply --server-side --filename "$crds"
kubectl wait --for=condition=Established --timeout=5m crd --all
ray-operator --enable-leader-election=false --feature-gates=GCSFaultToleranceEmbeddedStorage=true &> log/operator.log &
touch started

# Process 1 must stay, and collect the processes that lose their parents.
set +e
while :; do sleep 1000 & wait $!; done
