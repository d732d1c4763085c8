# The values of raftlog's Helm chart. docs/operate/kubernetes.md explains how to install, change and remove a cluster.

# The image for all Ray pods, built from deploy/kuberay/Dockerfile. Build it from the same release of raftlog as this
# chart, and use a new tag for each build: a new image under the old tag replaces no pod.
image: raftlog:2.0.0
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The version of Ray in the image. Changing it restarts the whole Ray cluster, so plan for an outage.
rayVersion: "2.61.0"

# Whether the first installation creates a cluster if it finds empty volumes. Later installations and upgrades never do.
# Set this to false if you are going to restore a cluster from its archive.
createCluster: true

# The major version of raftlog to which an existing cluster may be upgraded, such as 2. That upgrade stops the whole Ray
# cluster, and cannot be undone (docs/operate/upgrade.md). With any other value, the chart rejects it, and changes nothing.
upgradeTo: 0

# Any change of this string replaces all Ray pods, one at a time. Use it after you have rotated a Secret, but not Ray's token.
restartedAt: ""

# Replaces the release's name in the names of all objects. Set it if this chart is a dependency of another chart. Never
# change it later: the volume claims have this name too, so another name means another, empty cluster.
fullnameOverride: ""

brokers:
  # Each broker has its own pod and volume, and needs its own Kubernetes node.
  count: 3
  storage:
    size: 100Gi
    className: "" # Empty selects the default class. The class should have volumeBindingMode WaitForFirstConsumer.
  resources:
    requests: { cpu: "4", memory: 8Gi }
    limits: { cpu: "4", memory: 8Gi }
  rayStartParams: {}
  nodeSelector: {}
  tolerations: []
  # One check uses about a second of CPU time. The disruption budget protects the other pods only after a pod has been
  # marked as not ready, so raising these numbers delays that protection.
  readinessProbe:
    periodSeconds: 10
    timeoutSeconds: 30
    failureThreshold: 2

head:
  # Where Ray's head keeps its state, so that the brokers keep serving while the head is replaced: redis, rocksdb or none.
  # rocksdb is alpha in Ray, and needs KubeRay 1.7 with the feature gate GCSFaultToleranceEmbeddedStorage.
  # Changing this value restarts the whole Ray cluster.
  faultTolerance: redis
  storage: # The volume of Redis or RocksDB. Redis's cannot be changed later, and changing RocksDB's restarts Ray.
    size: 8Gi
    className: ""
  resources:
    requests: { cpu: "2", memory: 4Gi }
    limits: { cpu: "2", memory: 4Gi }
  rayStartParams:
    num-cpus: "0" # This keeps tasks and actors off the head.
  nodeSelector: {}
  tolerations: []

redis:
  image: redis:7.4
  imagePullPolicy: IfNotPresent
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  podSecurityContext: { runAsUser: 999, fsGroup: 999 } # The user and the group "redis" of that image.

# The entries of raftlog's options file. The chart adds data_dir, label_selector, the archive and the ports.
options:
  replace_after: 10m # Replacing a pod can take minutes. Until this time has passed, its replicas are not copied elsewhere.
  config: {} # Any broker setting. A change replaces the brokers' pods, one at a time.

archive:
  url: "" # For example, s3://bucket/folder. Adding, changing or removing it later takes a further step: see the manual.
  # A Secret whose keys become environment variables of all Ray pods, such as AWS_REGION, AWS_ACCESS_KEY_ID and
  # AWS_SECRET_ACCESS_KEY. The default is RELEASE-archive, which does not have to exist.
  existingSecret: ""

# Python clients outside Ray connect to RELEASE:9090.
native:
  port: 9090

# Kafka clients connect to RELEASE-kafka:9092, and must log in with SCRAM.
kafka:
  enabled: false
  port: 9092

# The first user, for Kafka clients and for Python clients outside Ray. Each name is added only once, so a user that you
# remove stays removed. The chart itself removes no user: after a change of the name, both users exist.
user:
  name: admin # An empty name adds no user.
  # A Secret with the key "password". By default, the chart generates the Secret RELEASE-user.
  existingSecret: ""

# Worker groups for your own tasks and actors, by name. They never get brokers. Ray's autoscaler runs if a group's
# minReplicas and maxReplicas differ. For example:
#
#   workerGroups:
#     gpu:
#       minReplicas: 0
#       maxReplicas: 8
#       resources:
#         limits: { cpu: "8", memory: 32Gi, nvidia.com/gpu: 1 }
#
# A group may also have image, labels (Ray's node labels), rayStartParams, env, nodeSelector and tolerations.
workerGroups: {}
autoscalerOptions: {} # KubeRay's field of the same name, with idleTimeoutSeconds, resources and so on.

# These apply to all Ray pods.
serviceAccountName: ""
env: []
volumes: []
volumeMounts: []

# These five apply to all pods. You can also set them under head, brokers, redis, setup and each worker group, where
# their entries take precedence. The defaults meet the Pod Security level "restricted". To remove an entry, set it to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000 # The user "ray" of Ray's images.
  fsGroup: 100 # The group of that user, who has to write to the volumes.
  fsGroupChangePolicy: OnRootMismatch # Otherwise, every mount makes the cluster's secret readable by the group.
  seccompProfile: { type: RuntimeDefault }
securityContext: # For each container, including Ray's autoscaler.
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
podLabels: {}
podAnnotations: {}
priorityClassName: ""

# These apply to the objects that the chart renders, such as the RayCluster, the Services and the brokers' claims, but not to pods.
commonLabels: {}
commonAnnotations: {}

# The Jobs that create the cluster, replace pods one at a time and drain brokers.
setup:
  # With false, the chart renders no Helm hooks, for use with `kubectl apply`.
  hooks: true
  resources:
    requests: { cpu: 50m, memory: 128Mi }
