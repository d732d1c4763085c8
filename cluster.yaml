# A Ray cluster on three machines of your own, with raftlog on it:
#
#     ray get-auth-token --generate             # once: who has this token may use the cluster
#     ray up cluster.yaml
#     ray exec cluster.yaml '~/raftlog-venv/bin/ray status'                                 # until it shows three nodes
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog start --data-dir ~/raftlog-data'    # found it, or recover it
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog status'
#     ray exec cluster.yaml '~/raftlog-venv/bin/ray job submit -- ~/raftlog-venv/bin/python ~/raftlog/deploy/pipeline.py'
#     ray down cluster.yaml                     # stops Ray; the data stays, and the same `raftlog start` recovers it
#
# Change: the addresses, the ssh user, and where the data lives. All machines need the same Python, 3.11 or newer, every
# TCP port open between them, and behind the data directory a disk that keeps its promise when it is told to sync.
#
# To let in Kafka clients, require logins first, and only then open the port. docs/SECURITY.md has TLS and permissions.
#
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog users add ann'
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog security --login required --yes'
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog shutdown'
#     ray exec cluster.yaml '~/raftlog-venv/bin/raftlog start --data-dir ~/raftlog-data --kafka-port 9092 --kafka-host 0.0.0.0'
#
# deploy/aws.yaml is the same on AWS, deploy/kuberay on Kubernetes; docs/DEPLOY.md says how to go on from here.

cluster_name: raftlog

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12] # with the head, three nodes: a broker on each, three replicas of each partition

auth:
  ssh_user: ray

max_workers: 2

# Brokers outlive the job that started them. So raftlog is installed on the machines, and not shipped with a job.
file_mounts:
  ~/raftlog: .
  ~/.ray/auth_token: ~/.ray/auth_token

rsync_exclude: [.venv, .git, "**/__pycache__"]

setup_commands:
  - grep -q RAY_AUTH_MODE ~/.bashrc || echo 'export RAY_AUTH_MODE=token' >> ~/.bashrc
  # With an archive, topics outlive these machines. Keys for it belong into ~/.bashrc, too. See docs/ARCHIVE.md.
  # - grep -q RAFTLOG_ARCHIVE ~/.bashrc || echo 'export RAFTLOG_ARCHIVE=s3://bucket/folder' >> ~/.bashrc
  - test -d ~/raftlog-venv || python3.11 -m venv ~/raftlog-venv
  - ~/raftlog-venv/bin/pip install --quiet 'ray[default]==2.60.0' ~/raftlog'[data,kafka,archive]'
  - mkdir -p ~/raftlog-data

head_start_ray_commands:
  - ~/raftlog-venv/bin/ray stop
  - ulimit -n 65536; ~/raftlog-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ~/raftlog-venv/bin/ray stop
  - ulimit -n 65536; ~/raftlog-venv/bin/ray start --address=$RAY_HEAD_IP:6379
