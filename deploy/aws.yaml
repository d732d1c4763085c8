# cluster.yaml on AWS: three instances that nobody takes away, each with a disk of its own for the data.
#
#     pip install boto3; ray get-auth-token --generate
#     aws ssm get-parameter --region us-west-2 --query Parameter.Value --output text \
#         --name /aws/service/canonical/ubuntu/server/26.04/stable/current/amd64/hvm/ebs-gp3/ami-id  # goes below: ImageId
#     (umask 077; set -C; aws ec2 create-key-pair --region us-west-2 --key-name raftlog-key \
#         --query KeyMaterial --output text > ~/.ssh/raftlog-key.pem)
#     ray up deploy/aws.yaml
#     ray exec deploy/aws.yaml 'ray status'     # repeat until it shows three nodes
#     ray exec deploy/aws.yaml 'raftlog start --new'    # only once, to create the cluster
#     ray exec deploy/aws.yaml 'raftlog status'
#
# From then on, raftlog starts itself whenever Ray's head starts. Its options are in deploy/aws-options.yaml.
#
# To stop the instances, which keep their disks:
#
#     ray exec deploy/aws.yaml 'raftlog shutdown'
#     ray exec deploy/aws.yaml 'bash ~/raftlog-checkout/deploy/machines/service.sh stop'
#     ray down deploy/aws.yaml
#
# After a shutdown, raftlog stays down. To start it again, run `ray up`, wait for the three nodes, and run this:
#
#     ray exec deploy/aws.yaml 'raftlog start --recover-only'
#
# WARNING: After the first `ray up`, keep this file and the key, and do not change `auth` or any `node_config`. Ray reuses
# an instance only while these are exactly the same. After a change of ImageId, InstanceType, VolumeSize or the key, it
# creates new instances with EMPTY disks, and your data stays on the old volumes. "Change an instance or its disk on AWS"
# in docs/operate/machines.md says what to do instead.
#
# This file has never run on AWS; tests/COVERAGE.md says what has been tested.
#
# Ray's security group opens all ports among its own instances, and only ssh to others: for clients elsewhere in the VPC,
# add a rule for port 9092 (Kafka clients) or 9090 (raftlog's own client).
#
# Run it from the top of the repository. Other instance types are fine, except those with disks of their own ("d"): the
# setup takes the one disk that has no partitions.

cluster_name: raftlog

provider:
  type: aws
  region: us-west-2
  availability_zone: us-west-2a
  cache_stopped_nodes: true # `ray down` stops, and the next `ray up` takes the same instances, with their disks

auth:
  ssh_user: ubuntu
  ssh_private_key: ~/.ssh/raftlog-key.pem # everyone who runs `ray up` needs this same key

# The minimum and the maximum are equal, so Ray's autoscaler neither adds nor removes an instance. For work that scales with
# the load, add another node type with `min_workers: 0`, raise max_workers, and lower the idle timeout. Its nodes get no brokers.
max_workers: 2
idle_timeout_minutes: 525600

head_node_type: head

available_node_types:
  head:
    resources: {}
    node_config: &instance
      InstanceType: m6i.xlarge
      KeyName: raftlog-key
      ImageId: ami-XXXXXXXXXXXXXXXXX # Ubuntu 26.04 in your region; the Python of Ray's default image is too old
      BlockDeviceMappings:
        - DeviceName: /dev/sda1
          Ebs: { VolumeSize: 64, VolumeType: gp3 }
        - DeviceName: /dev/sdf # the data; it outlives its instance
          Ebs: { VolumeSize: 200, VolumeType: gp3, DeleteOnTermination: false }
  broker:
    min_workers: 2
    max_workers: 2
    resources: {}
    node_config: # no InstanceMarketOptions: on demand, and not spot, which is Ray's default for workers
      <<: *instance
      # For an archive, the brokers need a role. Enable the last line below before the first `ray up`, to give them the role
      # that Ray creates for the head, which may use all buckets and all of EC2; or name a narrower role of your own. The head
      # launches no workers until it may pass that role on, so run this once, right after the first `ray up`:
      #     aws iam put-role-policy --role-name ray-autoscaler-v1 --policy-name pass-role --policy-document \
      #       '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "iam:PassRole", "Resource": "arn:aws:iam::*:role/ray-autoscaler-v1"}]}'
      # IamInstanceProfile: { Name: ray-autoscaler-v1 }

file_mounts:
  ~/.raftlog-upload: .
  ~/.ray/auth_token: ~/.ray/auth_token

rsync_exclude: ["/.*", /build, /dist, "*.egg-info", __pycache__]

# /data belongs to root for as long as nothing is mounted there: then no broker can write to the wrong disk.
initialization_commands:
  - >-
    test -e /dev/disk/by-label/raftlog ||
    for disk in $(lsblk -dpno NAME,TYPE | awk '$2 == "disk" {print $1}');
    do test $(lsblk -no NAME $disk | wc -l) -ne 1 || sudo blkid $disk || sudo mkfs.ext4 -q -L raftlog $disk; done
  - sudo mkdir -p /data
  - grep -q LABEL=raftlog /etc/fstab || echo 'LABEL=raftlog /data ext4 defaults,nofail 0 2' | sudo tee -a /etc/fstab
  - sudo udevadm settle; mountpoint -q /data || sudo mount /data
  - sudo chown $USER /data

setup_commands:
  # Ray never deletes files that it has uploaded, so releases would mix. The head therefore moves each upload into one
  # archive, which is all that the workers receive, and every machine unpacks that archive into an empty folder.
  - cd ~/.raftlog-upload && if test -e pyproject.toml; then rm -f all.tar && tar -cf all.tar --remove-files -- *; fi
  - >-
    ! find ~/raftlog-checkout -type d -name 'broker-[0-9]*' 2> /dev/null | grep . ||
    { echo "ERROR: ray up replaces ~/raftlog-checkout, but it holds the data above. Stop the cluster, move the data out of
    that folder on every machine, and set data_dir to its new place."; exit 1; }
  - rm -rf ~/raftlog-checkout && mkdir ~/raftlog-checkout && tar -xmf ~/.raftlog-upload/all.tar -C ~/raftlog-checkout
  # At its first boot, Ubuntu runs apt itself. apt-get then fails instead of waiting for the lock, so try for ten minutes.
  - >-
    for _ in $(seq 60); do python3 -c 'import ensurepip' 2> /dev/null && break;
    { sudo apt-get update -q && sudo apt-get install -y -q python3-venv; } || sleep 10; done; python3 -c 'import ensurepip'
  - bash ~/raftlog-checkout/deploy/machines/prepare.sh python3 ~/raftlog-checkout/deploy/aws-options.yaml
  # With an archive, topics outlive these instances, which need its region and a role that may use it (above). See
  # docs/operate/archive.md.
  # - bash ~/raftlog-checkout/deploy/machines/settings.sh RAFTLOG_ARCHIVE=s3://bucket/folder AWS_REGION=us-west-2

head_setup_commands: []

# systemd restarts Ray on the head. The workers get no unit, because Ray's autoscaler restarts them.
head_start_ray_commands:
  - &install >-
    bash ~/raftlog-checkout/deploy/machines/install.sh
    'ray[default]==2.61.0' boto3 ~/raftlog-checkout'[data,kafka,archive,deployments]'
  - >-
    bash ~/raftlog-checkout/deploy/machines/service.sh start
    ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - *install
  # The autoscaler of a restarted head may repeat these commands, which must not stop a running broker. The timeout of seven
  # days keeps the worker running while the head is down.
  - >-
    pgrep -x raylet > /dev/null ||
    { ray stop; ulimit -n 65536; RAY_gcs_rpc_server_reconnect_timeout_s=604800 ray start --address=$RAY_HEAD_IP:6379; }
