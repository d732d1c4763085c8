# cluster.yaml on AWS: three instances that nobody takes away, each with a disk of its own for the data.
#
#     pip install boto3; ray get-auth-token --generate
#     aws ssm get-parameter --region us-west-2 --query Parameter.Value --output text \
#         --name /aws/service/canonical/ubuntu/server/24.04/stable/current/amd64/hvm/ebs-gp3/ami-id  # goes below: ImageId
#     ray up deploy/aws.yaml
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/ray status'                               # until it shows three nodes
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog start --data-dir /data/raftlog'
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog status'
#     ray down deploy/aws.yaml                  # stops the instances; the disks stay with them
#
# To let in Kafka clients, require logins first, and only then open the port. docs/SECURITY.md has TLS and permissions.
#
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog users add ann'
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog security --login required --yes'
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog shutdown'
#     ray exec deploy/aws.yaml '~/raftlog-venv/bin/raftlog start --data-dir /data/raftlog --kafka-port 9092 --kafka-host 0.0.0.0'
#
# Ray's security group opens all ports among its own instances, and only ssh to others: for clients elsewhere in the VPC,
# add a rule for port 9092.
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

# As many as there are brokers: Ray's autoscaler neither adds any nor takes one away for being idle. What is to scale
# with the load is another node type; see docs/DEPLOY.md before brokers get onto nodes that come and go.
max_workers: 2
idle_timeout_minutes: 525600

head_node_type: head

available_node_types:
  head:
    resources: {}
    node_config: &instance
      InstanceType: m6i.xlarge
      ImageId: ami-XXXXXXXXXXXXXXXXX # Ubuntu 24.04 in your region; the Python of Ray's default image is too old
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
      # With an archive, the role that Ray gives to the head, which may use all buckets, or one of your own:
      # IamInstanceProfile: { Name: ray-autoscaler-v1 }

file_mounts:
  ~/raftlog: .
  ~/.ray/auth_token: ~/.ray/auth_token

rsync_exclude: [.venv, .git, "**/__pycache__"]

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
  - grep -q RAY_AUTH_MODE ~/.bashrc || echo 'export RAY_AUTH_MODE=token' >> ~/.bashrc
  # With an archive, topics outlive these instances, which need its region and a role that may use it (above). See
  # docs/ARCHIVE.md.
  # - grep -q RAFTLOG_ARCHIVE ~/.bashrc || echo 'export RAFTLOG_ARCHIVE=s3://bucket/folder AWS_REGION=us-west-2' >> ~/.bashrc
  - test -x ~/raftlog-venv/bin/python || (sudo apt-get update -q && sudo apt-get install -y -q python3-venv)
  - test -x ~/raftlog-venv/bin/python || python3 -m venv ~/raftlog-venv
  - ~/raftlog-venv/bin/pip install --quiet 'ray[default]==2.60.0' boto3 ~/raftlog'[data,kafka,archive]'

head_setup_commands: []

head_start_ray_commands:
  - ~/raftlog-venv/bin/ray stop
  - ulimit -n 65536; ~/raftlog-venv/bin/ray start --head --port=6379 --autoscaling-config=~/ray_bootstrap_config.yaml

worker_start_ray_commands:
  - ~/raftlog-venv/bin/ray stop
  - ulimit -n 65536; ~/raftlog-venv/bin/ray start --address=$RAY_HEAD_IP:6379
