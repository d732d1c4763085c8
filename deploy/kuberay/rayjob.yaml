# Runs an example pipeline on the cluster of raycluster.yaml. If raftlog is not running there, the job starts it with
# default settings. Applying a RayJob that already exists does nothing, so delete the previous one first:
#
#     kubectl delete --ignore-not-found -f deploy/kuberay/rayjob.yaml
#     kubectl apply -f deploy/kuberay/rayjob.yaml
#     kubectl logs -f job/raftlog-pipeline
#
# No runtimeEnvYAML with a working_dir: brokers that this job starts would need it for as long as they live.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: raftlog-pipeline
spec:
  clusterSelector:
    ray.io/cluster: raftlog
  entrypoint: python /opt/raftlog/pipeline.py --data-dir /data/raftlog
  shutdownAfterJobFinishes: false # brokers and their data stay
  backoffLimit: 0
