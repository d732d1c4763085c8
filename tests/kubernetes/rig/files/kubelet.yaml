apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
# Only the rig's own processes can reach the kubelet.
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: /var/lib/kubelet/flex
clusterDNS: [10.250.0.1]
clusterDomain: cluster.local
resolvConf: ""
# The kubelet creates no cgroups, so limits on CPU and memory are not enforced.
featureGates: { KubeletInUserNamespace: true }
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
oomScoreAdj: 0
# The nodes share the machine's memory and disk, so a shortage must not evict pods or delete images.
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: { memory.available: 1Mi }
