# A Ray cluster on three machines of your own, with raftlog on it:
#
#     ray get-auth-token --generate             # once; anyone who has this token can use the cluster
#     ray up cluster.yaml
#     ssh ray@192.0.2.10                        # run the next four commands on the head
#     ray status                                # repeat until it shows three nodes
#     raftlog start --new                       # only once, to create the cluster
#     raftlog status
#     ray job submit -- python ~/raftlog/deploy/pipeline.py --connect
#
# From then on, raftlog starts itself whenever `ray up` starts Ray. Its options are in deploy/options.yaml.
#
# Use ssh for daily work, not `ray exec`. Ray's launcher keeps its state in your computer's temporary directory. When that
# is cleaned, `ray exec` and `ray down` no longer find the head, and `ray up` restarts Ray, which interrupts all brokers.
#
# To stop everything (the data stays):
#
#     raftlog shutdown                          # on the head
#     ray down cluster.yaml                     # on your computer; stops Ray on the head, and the workers exit a minute later
#
# After a shutdown, raftlog stays down. To start it again, run `ray up`, wait for the three nodes, and run this on the head:
#
#     raftlog start --recover-only
#
# To add a machine to a running cluster, do not run `ray up`. Follow "Add a machine" in docs/runbooks/ray-up.md.
#
# Change the addresses and the ssh user below. All machines need the same Python, 3.11 or newer, all TCP ports open
# between them, and a disk for the data directory that honours fsync.
#
# deploy/aws.yaml does the same on AWS, and deploy/helm on Kubernetes. docs/DEPLOY.md is the manual.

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
  - grep -q RAFTLOG_OPTIONS ~/.bashrc || echo 'export RAFTLOG_OPTIONS=~/raftlog/deploy/options.yaml' >> ~/.bashrc
  # With an archive, topics outlive these machines. Keys for it belong into ~/.bashrc, too. See docs/ARCHIVE.md.
  # - grep -q RAFTLOG_ARCHIVE ~/.bashrc || echo 'export RAFTLOG_ARCHIVE=s3://bucket/folder AWS_REGION=us-west-2' >> ~/.bashrc
  - test -d ~/raftlog-venv || python3.11 -m venv ~/raftlog-venv
  - ~/raftlog-venv/bin/pip install --quiet 'ray[default]==2.61.0' ~/raftlog'[data,kafka,archive]'
  - mkdir -p ~/raftlog-data

head_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml
  - raftlog autostart # recovers the cluster when the workers have joined, and never creates an empty one

worker_start_ray_commands:
  - ray stop
  - ulimit -n 65536; ray start --address=$RAY_HEAD_IP:6379
