# raftlog's options for deploy/aws.yaml. docs/operate/machines.md describes this file. To apply a change to a running cluster:
#
#     ray up --no-restart deploy/aws.yaml           # copies this file to the head
#     ray exec deploy/aws.yaml 'raftlog restart'    # restarts the brokers one at a time
data_dir: /data/raftlog
replace_after: 10m # longer than a reboot, so that a rebooted machine keeps its broker
config:
  native_port: 9090
  # Kafka clients on other machines must log in, so add a user. docs/operate/security.md explains TLS and permissions.
  #
  #     raftlog users add ann
  #
  # kafka_port: 9092
  # kafka_host: 0.0.0.0
