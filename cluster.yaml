# A Ray cluster on three machines of your own, with raftlog on it:
#
#     ray get-auth-token --generate             # once; anyone who has this token can use the cluster
#     ray up cluster.yaml
#     ssh ray@192.0.2.10                        # run the next four commands on the head
#     ray status                                # repeat until it shows three nodes
#     raftlog start --data-dir ~/raftlog-data   # bootstraps the cluster, or recovers it
#     raftlog status
#     ray job submit -- python ~/raftlog/deploy/pipeline.py
#
# Use ssh for daily work, not `ray exec`. Ray's launcher keeps its state in your computer's temporary directory. When that
# is cleaned, `ray exec` and `ray down` no longer find the head, and `ray up` restarts Ray, which stops all brokers.
#
# To stop everything (the data stays, and the same `raftlog start` recovers it):
#
#     raftlog shutdown                          # on the head
#     ray down cluster.yaml                     # on your computer; stops Ray on the head, and the workers exit a minute later
#
# To add a machine to a running cluster, do not run `ray up`. Follow "Add a node" in docs/CHANGE.md.
#
# Change: the addresses, the ssh user, and where the data lives. All machines need the same Python, 3.11 or newer, every
# TCP port open between them, and behind the data directory a disk that keeps its promise when it is told to sync.
#
# To let in Kafka clients, require logins first, and only then open the port. docs/SECURITY.md has TLS and permissions.
#
#     raftlog users add ann
#     raftlog security --login required --yes
#     raftlog shutdown
#     raftlog start --data-dir ~/raftlog-data --kafka-port 9092 --kafka-host 0.0.0.0
#
# deploy/aws.yaml is the same on AWS, deploy/kuberay on Kubernetes; docs/DEPLOY.md says how to go on from here.

cluster_name: raftlog

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12] # with the head, three nodes: a broker on each, three replicas of each partition

auth:
  ssh_user: ray

# Brokers outlive the job that started them. So raftlog is installed on the machines, and not shipped with a job.
file_mounts:
  ~/raftlog: .
  ~/.ray/auth_token: ~/.ray/auth_token

rsync_exclude: [.venv, .git, "**/__pycache__"]

setup_commands:
  # `ray down` runs a plain `ray stop`, so the virtual environment has to be on the PATH.
  - grep -q raftlog-venv/bin ~/.bashrc || echo 'export PATH=~/raftlog-venv/bin:$PATH' >> ~/.bashrc
  - grep -q RAY_AUTH_MODE ~/.bashrc || echo 'export RAY_AUTH_MODE=token' >> ~/.bashrc
  # With an archive, topics outlive these machines. Keys for it belong into ~/.bashrc, too. See docs/ARCHIVE.md.
  # - grep -q RAFTLOG_ARCHIVE ~/.bashrc || echo 'export RAFTLOG_ARCHIVE=s3://bucket/folder AWS_REGION=us-west-2' >> ~/.bashrc
  - test -d ~/raftlog-venv || python3.11 -m venv ~/raftlog-venv
  - ~/raftlog-venv/bin/pip install --quiet 'ray[default]==2.61.0' ~/raftlog'[data,kafka,archive]'
  - mkdir -p ~/raftlog-data

head_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --address=$RAY_HEAD_IP:6379
