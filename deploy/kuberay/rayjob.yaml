# Runs an example pipeline on the cluster of the Helm release `raftlog`, or of raycluster.yaml.
# Applying a RayJob that already exists does nothing, so delete the previous one first:
#
#     kubectl delete --ignore-not-found -f deploy/kuberay/rayjob.yaml
#     kubectl apply -f deploy/kuberay/rayjob.yaml
#     kubectl logs -f job/raftlog-pipeline
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: raftlog-pipeline
spec:
  clusterSelector:
    ray.io/cluster: raftlog
  entrypoint: python /opt/raftlog/pipeline.py --connect
  shutdownAfterJobFinishes: false # brokers and their data stay
  backoffLimit: 0
