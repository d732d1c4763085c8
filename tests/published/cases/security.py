"""A case that secures a cluster under load and faults: first TLS, then users, then permissions."""

from raftlog.security.authority import Authority
from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.machines import PORT
from tests.published.waiting import let_pass

PASSWORDS = {"ann": "password of ann", "eve": "password of eve", "kim": "password of kim"}


@case(
    "closed-cluster",
    holds="nothing is lost while the cluster is being secured, and no unauthorized write succeeds",
    minutes=2,
    rounds=4,
    config={"kafka_port": 9092},
)
def closed_cluster(cluster: Cluster) -> None:
    """TLS, logins and permissions are turned on one after another under load, while leaders are killed and
    cut off. One user may write, one may only read, and a third uses Kafka's protocol.
    """
    ca_file = cluster.folder / "ca.pem"
    ca_file.write_bytes(Authority(cluster.plan.secret).certificate)
    servers = ",".join(f"{host.address}:{PORT}" for host in cluster.hosts)
    logins = {
        user: {"servers": servers, "user": user, "password": password, "ca_file": str(ca_file)}
        for user, password in PASSWORDS.items()
    }
    writer = cluster.load()
    cluster.log.alter_security({"tls": "required"})
    fail(cluster)
    cluster.expect_progress(writer, 100, "with TLS")

    for user, password in PASSWORDS.items():
        cluster.log.add_user(user, password)
    cluster.log.alter_security({"login": "required", "super_users": ["User:ann", "User:kim"]})
    ann = cluster.writer("ann", login=logins["ann"], rate=150)
    kafka = {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(ca_file),
        "sasl.mechanism": "SCRAM-SHA-256",
        "sasl.username": "kim",
        "sasl.password": PASSWORDS["kim"],
    }
    kim = cluster.client("kafka_clients.writer", "kim", servers=cluster.log.kafka_servers, settings=kafka)
    fail(cluster)
    cluster.expect_progress(ann, 100, "for a user")
    cluster.expect_progress(kim, 100, "for a user of Kafka's protocol")

    cluster.log.allow("eve", "read", "topic", "t")
    for user in ("ann", "kim"):
        cluster.log.allow(user, ["read", "write"], "topic", "t")
    cluster.log.alter_security({"super_users": None})
    eve = cluster.writer("eve", login=logins["eve"], rate=20)
    reader = cluster.reader("eve-reads", login=logins["eve"])
    for _ in range(cluster.rounds):
        fail(cluster)
        cluster.expect_progress(ann, 100, "for a user with a permission")
    cluster.expect(reader.wait_for(1, "read"), "a user who may read cannot")
    cluster.expect(eve.count("failed") > 0, "a user without a permission is not refused")
    cluster.expect(eve.count() == 0, "a user without a permission has written")
    cluster.examine()


def fail(cluster: Cluster) -> None:
    """Kill and restart a leader, and drop the other brokers' packets to a second broker for four seconds."""
    leader = cluster.leader()
    cluster.restart(leader)
    deaf = (leader + 1) % len(cluster.brokers)
    cluster.deafen(deaf, [each for each in cluster.brokers if each != deaf])
    let_pass(4)
    cluster.heal()
