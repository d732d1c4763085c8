# raftlog on three machines of your own. Edit the addresses and the ssh login below, and run these commands in this folder:
#
#     ray get-auth-token --generate    # once; anyone who has this token can use the cluster
#     ray up cluster.yaml
#     ssh ray@192.0.2.10               # run the remaining commands on the head
#     raftlog start --new              # once, to create the cluster with the options in deploy/options.yaml
#     python ~/raftlog-checkout/deploy/machines/listed.py check
#     ray job submit -- python ~/raftlog-checkout/deploy/pipeline.py --connect
#
# From then on, systemd restarts Ray after a crash, a reboot or a power cut. While the head is down, running brokers keep serving,
# but no other broker can start. If the head is gone for good, edit head_ip and run `ray up`. To add a machine, list it and run
# `ray up`. docs/operate/machines.md has these steps, and says how to upgrade, and how to stop, which `ray down` does not do.
#
# Each machine needs rsync, the same minor version of Python (3.14 or newer, with venv), a package index, sudo without a
# password, and all TCP ports open to the others. Your computer needs rsync and `pip install 'ray[default]==2.61.0'`.

cluster_name: raftlog # only for Ray's launcher; raftlog's own cluster is called "default"

provider:
  type: local
  head_ip: 192.0.2.10
  worker_ips: [192.0.2.11, 192.0.2.12] # with the head, three nodes: a broker on each, three replicas of each partition

auth:
  ssh_user: ray # This user owns the data, so everyone who runs `ray up` must use the same one.
  # Ray copies this key to the head, which logs in to the workers. Use a key for this cluster only, without a passphrase.
  ssh_private_key: ~/.ssh/id_ed25519

# Brokers outlive the job that started them, so raftlog is installed on the machines, and not shipped with a job.
file_mounts:
  ~/.raftlog-upload: .
  ~/.ray/auth_token: ~/.ray/auth_token

rsync_exclude: ["/.*", /build, /dist, "*.egg-info", __pycache__]

setup_commands:
  - >-
    ! find ~/raftlog-checkout -type d -name 'broker-[0-9]*' 2> /dev/null | grep . ||
    { echo "ERROR: ray up replaces ~/raftlog-checkout, but it holds the data above. Stop the cluster, move the data out of
    that folder on every machine, and set data_dir to its new place."; exit 1; }
  # Ray never deletes files that it has uploaded, so releases would mix. The head therefore moves each upload into an empty folder.
  - >-
    cd ~/.raftlog-upload && if test -e pyproject.toml;
    then rm -rf ~/raftlog-checkout && mkdir ~/raftlog-checkout && mv -- * ~/raftlog-checkout; fi
  - bash ~/raftlog-checkout/deploy/machines/prepare.sh python3 ~/raftlog-checkout/deploy/options.yaml
  # Ray gets only the variables in ~/raftlog.env. This line sets some on all machines, here for an archive, with which topics
  # outlive the machines (docs/operate/archive.md). Put secrets, such as the archive's keys, into that file on each machine.
  # - bash ~/raftlog-checkout/deploy/machines/settings.sh RAFTLOG_ARCHIVE=s3://bucket/folder AWS_REGION=us-west-2

# These commands leave a running machine alone, unless its packages, its command or its ~/raftlog.env have changed.
head_start_ray_commands:
  # Ray skips the upload if this folder is as it was at the last successful `ray up`. Since then, the head may have been
  # reinstalled, or a `ray up` that failed may have left other files there.
  - >-
    grep -qsE 'prepared|finished' ~/.raftlog-upload/.progress && sed -i s/prepared/begun/ ~/.raftlog-upload/.progress ||
    { echo "ERROR: Ray has skipped an upload that the head needs. Add a blank line to cluster.yaml, and try again."; exit 1; }
  # Add the packages that your programs need to this command, and further extras such as `mirror`. Every machine gets them,
  # including one that you add later.
  - &install >-
    bash ~/raftlog-checkout/deploy/machines/install.sh
    'ray[default]==2.61.0' ~/raftlog-checkout'[data,kafka,archive,deployments]'
  - |
    # There is no --autoscaling-config, because Ray's autoscaler would compete with systemd for the workers.
    cd ~/raftlog-checkout/deploy/machines
    address=$(python listed.py head-address) && bash service.sh start ray start --head --port=6379 --node-ip-address=$address
  - python ~/raftlog-checkout/deploy/machines/listed.py set-up && echo finished > ~/.raftlog-upload/.progress

worker_start_ray_commands:
  - *install
  - bash ~/raftlog-checkout/deploy/machines/service.sh start ray start --address=$RAY_HEAD_IP:6379 --node-ip-address=$WORKER_IP
