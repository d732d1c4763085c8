# raycluster.yaml without Redis: Ray's head keeps what it knows in RocksDB, on a claim that KubeRay makes.
#
# That is alpha in Ray and in KubeRay. It needs KubeRay 1.7, whose operator runs with
# --feature-gates=GCSFaultToleranceEmbeddedStorage=true. Follow the first lines of raycluster.yaml with this
# file, and leave out the secret for Redis. A RayCluster that exists cannot change from one to the other.
#
# Made from raycluster.yaml by `python -m tools.make_kuberay`.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: raftlog
spec:
  rayVersion: "2.60.0"
  enableInTreeAutoscaling: false
  authOptions:
    mode: token
  # Brokers go on serving while the head is away, and are found when it is back with its claim.
  gcsFaultToleranceOptions:
    backend: rocksdb
    storage: { size: 8Gi }
  headGroupSpec:
    rayStartParams:
      num-cpus: "0" # no broker, and nobody's work, on the head
    template:
      spec:
        containers:
          - name: ray-head
            image: &image raftlog:1.2.0
            envFrom: &archive
              - secretRef: { name: raftlog-archive, optional: true }
            resources:
              requests: { cpu: "2", memory: 4Gi }
              limits: { cpu: "2", memory: 4Gi }
            ports:
              - { name: gcs-server, containerPort: 6379 }
              - { name: dashboard, containerPort: 8265 }
              - { name: client, containerPort: 10001 }
        # On SIGTERM, Ray drains the node for up to 30 seconds, and then stops its processes. During the drain a broker
        # hands over its leaderships and stops cleanly. Kubernetes' default of 30 seconds would cut that short.
        terminationGracePeriodSeconds: &grace 120
        securityContext:
          fsGroup: 100 # of the image's user: the claim is writable for it
          fsGroupChangePolicy: OnRootMismatch
  workerGroupSpecs:
    - groupName: broker-0
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      template:
        metadata: &labels
          labels: { app: raftlog-broker }
        spec:
          containers: &containers
            - name: ray-worker
              image: *image
              envFrom: *archive
              env:
                # A worker exits, with its broker, when it cannot reach the head for this long: seven days. KubeRay's
                # default is ten minutes, and it can take longer than that to replace the head's machine.
                - { name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "604800" }
              resources:
                requests: { cpu: "4", memory: 8Gi }
                limits: { cpu: "4", memory: 8Gi }
              ports:
                - { name: kafka, containerPort: 9092 }
              volumeMounts:
                - { name: data, mountPath: /data }
              # Not ready while this pod's broker is missing or behind, or nobody answers. Then the budget below lets
              # no other one be evicted. Before the first `raftlog start` the pod is ready, or no RayJob would run.
              readinessProbe:
                exec:
                  command: [raftlog, health, --ready]
                periodSeconds: 30
                timeoutSeconds: 30
                failureThreshold: 1
          terminationGracePeriodSeconds: *grace
          securityContext: &security
            fsGroup: 100 # of the image's user: the claim is writable for it
            fsGroupChangePolicy: OnRootMismatch # otherwise every mount makes the cluster's secret readable by the group
          affinity: &affinity # two brokers never on one machine: it takes only one with it
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: { app: raftlog-broker }
          topologySpreadConstraints: &spread # a claim keeps its pod in the zone where the pod first ran
            - topologyKey: topology.kubernetes.io/zone
              maxSkew: 1
              whenUnsatisfiable: ScheduleAnyway # so that machines without a zone label can be used too
              labelSelector:
                matchLabels: { app: raftlog-broker }
          volumes:
            - name: data
              persistentVolumeClaim: { claimName: raftlog-data-0 }
    - groupName: broker-1
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      template:
        metadata: *labels
        spec:
          containers: *containers
          terminationGracePeriodSeconds: *grace
          securityContext: *security
          affinity: *affinity
          topologySpreadConstraints: *spread
          volumes:
            - name: data
              persistentVolumeClaim: { claimName: raftlog-data-1 }
    - groupName: broker-2
      replicas: 1
      minReplicas: 1
      maxReplicas: 1
      rayStartParams: {}
      template:
        metadata: *labels
        spec:
          containers: *containers
          terminationGracePeriodSeconds: *grace
          securityContext: *security
          affinity: *affinity
          topologySpreadConstraints: *spread
          volumes:
            - name: data
              persistentVolumeClaim: { claimName: raftlog-data-2 }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftlog-data-0
spec: # name a storageClassName with volumeBindingMode WaitForFirstConsumer, or take your default
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 100Gi }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftlog-data-1
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 100Gi }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raftlog-data-2
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: { storage: 100Gi }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlog-brokers
spec:
  minAvailable: 2 # one less than there are brokers
  selector:
    matchLabels: { app: raftlog-broker }
---
apiVersion: v1
kind: Service
metadata:
  name: raftlog-kafka
spec:
  clusterIP: None # clients connect to the brokers themselves
  publishNotReadyAddresses: true
  selector: { app: raftlog-broker }
  ports:
    - { name: kafka, port: 9092 }
