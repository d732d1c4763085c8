# A Ray cluster on Kubernetes with three brokers, for KubeRay 1.5.1 or newer:
#
#     docker build -f deploy/kuberay/Dockerfile -t raftlog:1.2.0 .       # and push it where your nodes find it
#     kubectl create secret generic raftlog-redis --from-literal=password=$(openssl rand -hex 16)
#     kubectl apply -f deploy/kuberay/raycluster.yaml
#     kubectl get pod -l ray.io/cluster=raftlog                          # repeat until all four pods are ready
#     HEAD=$(kubectl get pod -l ray.io/cluster=raftlog,ray.io/node-type=head -o name)
#     kubectl exec $HEAD -c ray-head -- raftlog start --data-dir /data/raftlog --replace-after 10m
#     kubectl exec $HEAD -c ray-head -- raftlog status
#     kubectl apply -f deploy/kuberay/rayjob.yaml                        # optional: runs an example pipeline
#
# Replacing a pod can take minutes, so `--replace-after 10m` keeps raftlog from copying its replicas elsewhere meanwhile.
# These files have never run on a real Kubernetes cluster; docs/DEPLOY.md says what has been tested.
#
# With an archive, topics outlive these claims. Before the first `kubectl apply`, with a key that may use the bucket
# (docs/ARCHIVE.md):
#
#     kubectl create secret generic raftlog-archive --from-literal=RAFTLOG_ARCHIVE=s3://bucket/folder \
#         --from-literal=AWS_REGION=us-west-2 --from-literal=AWS_ACCESS_KEY_ID=… --from-literal=AWS_SECRET_ACCESS_KEY=…
#
# To let in Kafka clients of this Kubernetes cluster, require logins first, and only then open the port. They connect
# with bootstrap.servers=raftlog-kafka:9092 and SCRAM; docs/SECURITY.md has TLS and permissions.
#
#     kubectl exec -it $HEAD -c ray-head -- raftlog users add ann
#     kubectl exec $HEAD -c ray-head -- raftlog security --login required --yes
#     kubectl exec $HEAD -c ray-head -- raftlog shutdown
#     kubectl exec $HEAD -c ray-head -- raftlog start --data-dir /data/raftlog --replace-after 10m \
#         --kafka-port 9092 --kafka-host 0.0.0.0
#
# monitoring.yaml has the alerts, raycluster-rocksdb.yaml is this file without Redis, and docs/CHANGE.md says how to
# upgrade: KubeRay leaves the pods as they are when the image changes.
#
# To delete everything, including the data, delete the RayCluster first. KubeRay needs Redis to finish that deletion.
#
#     kubectl delete raycluster raftlog
#     kubectl delete --ignore-not-found -f deploy/kuberay/raycluster.yaml
#     kubectl delete pvc data-raftlog-redis-0
#
# KubeRay has no volumes of a worker's own. So each broker is a worker group of one pod with a claim of its own: a pod
# that is made anew gets the same data back. For one more broker copy a group and a claim, with the next number.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: raftlog
spec:
  rayVersion: "2.60.0"
  enableInTreeAutoscaling: false
  authOptions:
    mode: token
  # What Ray knows of its actors is in Redis: brokers go on serving while the head is away, and are found when it is back.
  gcsFaultToleranceOptions:
    redisAddress: raftlog-redis:6379
    redisPassword:
      valueFrom:
        secretKeyRef: { name: raftlog-redis, key: password }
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
---
apiVersion: v1
kind: Service
metadata:
  name: raftlog-redis
spec:
  selector: { app: raftlog-redis }
  ports:
    - { name: redis, port: 6379 }
---
# One Redis with a disk. Should it lose what it has, the Ray cluster begins anew, and `raftlog start` recovers the data.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftlog-redis
spec:
  serviceName: raftlog-redis
  replicas: 1
  selector:
    matchLabels: { app: raftlog-redis }
  template:
    metadata:
      labels: { app: raftlog-redis }
    spec:
      containers:
        - name: redis
          image: redis:7.4
          args: [--dir, /data, --appendonly, "yes", --requirepass, $(REDIS_PASSWORD)]
          env:
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: { name: raftlog-redis, key: password }
          ports:
            - { name: redis, containerPort: 6379 }
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 8Gi }
