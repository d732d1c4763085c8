"""The chart's setup Job installs, changes and removes a cluster safely, wherever it is interrupted."""

import contextlib
import copy
import dataclasses
import itertools
import types

import pytest

from tests.deploy.fake_kuberay import STATE, Interrupted, World, apis, reconcile, release

GROUPS = ["headgroup", "broker-0", "broker-1", "broker-2"]


@pytest.fixture
def new_world(monkeypatch):
    def create():
        world = World()
        for module in (apis, reconcile):
            monkeypatch.setattr(module, "time", types.SimpleNamespace(sleep=world.tick))
        return world

    return create


@pytest.fixture
def world(new_world):
    """Return a simulated Kubernetes cluster on which the chart is installed."""
    world = new_world()
    world.helm(release())
    return world


def interrupted_everywhere(new_world, before, change):
    """Yield a world for each API call of ``change``, which was interrupted at that call and then repeated."""
    for calls in itertools.count():
        world = new_world()
        before(world)
        world.calls_left = calls
        with contextlib.suppress(Interrupted):
            change(world)
            assert calls > 10
            return
        change(world)
        assert not world.unsafe_deletions
        yield world


def install(world):
    world.helm(release())


def install_1_9(world):
    world.helm(release(major_version=1), "old")


def upgrade_to_2(world):
    world.helm(release(upgrade_to=2), "two")


@pytest.mark.slow
def test_the_first_installation_creates_one_cluster_with_a_user(new_world):
    for world in interrupted_everywhere(new_world, lambda _: None, install):
        assert (world.created, world.users, world.deleted) == (1, {"admin"}, [])
        assert world.options == world.objects[STATE]["data"]["options.yaml"] == release().options


@pytest.mark.slow
def test_the_kafka_port_can_be_opened_later(new_world):
    for world in interrupted_everywhere(new_world, lambda world: world.helm(release(kafka=False)), install):
        assert world.is_login_required
        assert "kafka_port" in world.options


@pytest.mark.parametrize("options", ["kafka_port: 9092", "config: {kafka_port: 0}"])
def test_the_kafka_port_is_noticed_wherever_an_edited_manifest_has_it(new_world, options):
    world = new_world()
    world.helm(dataclasses.replace(release(), options=options))
    assert (world.is_login_required, world.options) == (True, options)


def test_an_upgrade_without_changes_changes_nothing(world):
    before = copy.deepcopy(world.objects)
    install(world)
    assert (world.objects, world.deleted) == (before, [])


def test_a_new_image_replaces_the_head_and_then_one_broker_at_a_time(new_world):
    for world in interrupted_everywhere(new_world, install, lambda world: world.helm(release(), "two")):
        assert world.deleted == GROUPS
        assert world.revisions() == dict.fromkeys(GROUPS, "two")


@pytest.mark.parametrize("group", GROUPS[1:])
def test_a_pod_whose_broker_dies_after_the_head_was_replaced_is_replaced_first(world, monkeypatch, group):
    (pod,) = [each for each in world.pods.values() if each["group"] == group]
    run_step = world.run

    def lose_broker_while_settling(step, **arguments):
        if step == "settle" and world.deleted == GROUPS[:1]:
            pod["has_dead_broker"] = True
        return run_step(step, **arguments)

    monkeypatch.setattr(world, "run", lose_broker_while_settling)
    world.helm(release(), "two")
    assert world.deleted[:2] == [GROUPS[0], group]
    assert world.revisions() == dict.fromkeys(GROUPS, "two")
    assert not world.unsafe_deletions


def test_rolling_back_from_an_image_that_cannot_be_pulled_stops_no_broker(world):
    with pytest.raises(AssertionError, match="is still waiting"):
        world.helm(release(), "unpullable")
    world._ticks = 0
    install(world)
    assert world.deleted == ["headgroup", "headgroup"]


@pytest.mark.slow
def test_the_last_broker_is_drained_before_its_group_and_pod_are_removed(new_world):
    def shrink(world):
        world.setup(release()).prepare()
        assert world.drained == {"broker-3"}
        world.apply_manifest(release())
        world.setup(release()).apply()

    for world in interrupted_everywhere(new_world, lambda world: world.helm(release(brokers=4)), shrink):
        assert world.deleted == ["broker-3"]


def test_without_hooks_a_removed_broker_is_drained_too(world):
    world.helm(release(brokers=4))
    world.apply_manifest(release())
    world.setup(release()).apply()
    assert (world.drained, world.deleted, world.unsafe_deletions) == ({"broker-3"}, ["broker-3"], [])


def test_an_abandoned_removal_cancels_the_drain(world):
    world.helm(release(brokers=4))
    world.setup(release()).prepare()
    world.helm(release(brokers=4))
    assert (world.drained, world.deleted) == (set(), [])


def test_the_users_workers_are_replaced_last_and_removed_with_their_group(world):
    world.helm(release(), workers=["gpu"])
    world.helm(release(), "two", workers=["gpu"])
    assert world.deleted == [*GROUPS, "gpu"]
    world.helm(release(), "two")
    assert (set(world.revisions()), world.drained) == (set(GROUPS), set())


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"ray_version": "2.62.0"}, {"head_state": "none"}])
def test_some_changes_recreate_the_raycluster_with_the_same_data(new_world, change):
    wanted = release(**change)
    for world in interrupted_everywhere(new_world, install, lambda world: world.helm(wanted, "two")):
        assert (world.running_ray, world.created, world.deleted) == (wanted.ray_version, 1, [])
        assert world.revisions() == dict.fromkeys(GROUPS, "two")


def test_without_hooks_another_version_of_ray_is_rejected_before_any_pod_is_replaced(world):
    world.apply_manifest(release(ray_version="2.62.0"), "two")
    with pytest.raises(reconcile.Failed, match=r"from 2\.61\.0 to 2\.62\.0: run `kubectl delete raycluster"):
        world.setup(release(ray_version="2.62.0")).apply()
    assert not world.deleted


def test_another_version_of_python_recreates_the_raycluster_with_the_same_data(world):
    world.running_python = "3.11"
    world.helm(release(), "two")
    assert (world.running_python, world.created, world.deleted) == (reconcile.python_version(), 1, [])
    assert world.revisions() == dict.fromkeys(GROUPS, "two")


def test_without_hooks_another_version_of_python_is_rejected_before_any_pod_is_replaced(world):
    world.running_python = "3.11"
    world.apply_manifest(release(), "two")
    with pytest.raises(reconcile.Failed, match=r"Python changes to 3\.\d+: run `kubectl delete raycluster"):
        world.setup(release()).apply()
    assert not world.deleted


def test_a_later_installation_recovers_the_data_and_keeps_the_secrets(world):
    before = copy.deepcopy(world.objects)
    world.setup(release()).remove()
    assert (world.cluster, world.pods) == (None, {})
    install(world)
    assert (world.is_up, world.created, world.objects) == (True, 1, before)


@pytest.mark.parametrize("has_hooks", [True, False])
def test_a_later_installation_creates_nothing_on_empty_volumes(world, has_hooks):
    world.setup(release()).remove()
    world.has_data = False
    if has_hooks:
        world.setup(release()).prepare()
    world.apply_manifest(release())
    with pytest.raises(reconcile.Failed, match="running"):
        world.setup(release()).apply()
    assert world.created == 1


def test_cluster_creation_can_be_turned_off(new_world):
    world = new_world()
    with pytest.raises(reconcile.Failed, match="running"):
        world.helm(release(may_create=False))
    assert not world.created


def test_rejected_options_do_not_reach_the_automatic_start(world):
    with pytest.raises(reconcile.Failed, match="raftlog restart"):
        world.helm(release(config={"bad_setting": 1}))
    assert world.objects[STATE]["data"]["options.yaml"] == release().options


@pytest.mark.slow
def test_a_new_major_version_recreates_the_raycluster_and_upgrades_the_data(new_world):
    for world in interrupted_everywhere(new_world, install_1_9, upgrade_to_2):
        assert (world.is_up, world.data_version, world.created) == (True, 2, 1)
        assert world.revisions() == dict.fromkeys(GROUPS, "two")
        assert not world.deleted, "no pod should be replaced beside a pod of the other major version"


@pytest.mark.parametrize("phase", ["prepare", "apply"])
@pytest.mark.parametrize("upgrade_to", [0, 1, 3])
def test_a_new_major_version_changes_nothing_unless_the_values_name_it(new_world, phase, upgrade_to):
    world, wanted = new_world(), release(upgrade_to=upgrade_to)
    install_1_9(world)
    if phase == "apply":
        world.apply_manifest(wanted, "two")
    with pytest.raises(reconcile.Failed, match=r"from 1\.x to 2\.x.*set the value upgradeTo to 2"):
        getattr(world.setup(wanted), phase)()
    world.wait()
    assert (world.is_up, world.data_version, world.revisions()) == (True, 1, dict.fromkeys(GROUPS, "old"))


def test_a_new_installation_does_not_upgrade_the_volumes_of_1_9_unasked(new_world):
    world = new_world()
    install_1_9(world)
    world.setup(release(major_version=1)).remove()
    with pytest.raises(reconcile.Failed, match="running"):
        install(world)
    assert (world.data_version, world.created) == (1, 1)
    upgrade_to_2(world)
    assert (world.is_up, world.data_version) == (True, 2)


def test_the_job_neither_blocks_helm_nor_conflicts_with_kuberay(world):
    helm, kuberay = {"manager": "helm", "operation": "Apply"}, {"manager": "kuberay", "operation": "Update"}
    world.cluster["metadata"]["managedFields"] = [helm, kuberay]
    world.setup(release()).prepare()
    assert world.cluster["metadata"]["managedFields"] == [helm]
    assert world.cluster["status"]["observedGeneration"] is None


def test_a_phase_starts_again_when_the_head_was_unavailable(world, monkeypatch):
    run, failures = world.run, [apis.Unavailable("the head restarted")]

    def flaky(step, **arguments):
        if step == "secure" and failures:
            raise failures.pop()
        return run(step, **arguments)

    monkeypatch.setattr(world, "run", flaky)
    reconcile.run(world.setup(release(config={"a": 1})), "apply")
    assert "a: 1" in world.options


@pytest.mark.parametrize("history", ["this chart", "lost", "another user"])
def test_a_removed_first_user_does_not_return(world, history):
    if history == "lost":
        del world.objects[STATE]
    elif history == "another user":
        world.helm(release(user="ann"))
        assert world.users == {"admin", "ann"}
    world.users.clear()
    world.helm(release(), "two")
    install(world)
    assert not world.users


@pytest.mark.parametrize("phase", ["prepare", "apply"])
@pytest.mark.parametrize("change", [{"config": {}}, {"config": {"archive": "s3://b"}}, {"user": ""}])
def test_a_value_that_cannot_be_removed_is_rejected_before_any_pod_is_replaced(new_world, phase, change):
    world, values = new_world(), {"config": {"archive": "s3://a"}}
    world.helm(release(**values))
    wanted = release(**values | change)
    world.apply_manifest(wanted, "two")
    with pytest.raises(reconcile.Failed, match="check_values"):
        reconcile.run(world.setup(wanted), phase)
    assert not world.deleted
    # The operator follows the error's advice.
    world.archive, world.users = reconcile.option(wanted.options, "archive"), set()
    world.helm(wanted, "two")
    assert world.deleted == GROUPS


@pytest.mark.parametrize(
    ("image", "message"), [("invalid", "has not accepted"), ("forbidden", "PodSecurity")]
)
def test_no_pod_is_deleted_if_it_cannot_be_replaced(world, image, message):
    with pytest.raises(reconcile.Failed, match=message):
        world.helm(release(), image)
    install(world)
    assert not world.deleted


@pytest.mark.parametrize(
    ("brokers", "image", "names"),
    [(3, "two", "broker-0, broker-1, broker-2"), (4, "one", "broker-3"), (2, "one", "broker-2")],
)
def test_the_job_fails_if_argo_cd_has_kept_the_old_worker_groups(world, brokers, image, names):
    wanted, groups = release(brokers=brokers, digest="second"), world.cluster["spec"]["workerGroupSpecs"]
    world.apply_manifest(wanted, image)
    world.cluster["spec"]["workerGroupSpecs"] = groups
    with pytest.raises(reconcile.Failed, match=f"groups {names} differ .* RespectIgnoreDifferences"):
        world.setup(wanted).apply()
    assert not world.deleted


def test_the_raycluster_stays_if_kuberay_would_reject_its_successor(world):
    spec = {"headGroupSpec": {"template": {"spec": {"image": "invalid"}}}}
    with pytest.raises(reconcile.Failed, match="has not accepted"):
        world.helm(release(head_state="rocksdb 8Gi", cluster_spec=spec))
    assert (world.is_up, len(world.pods), world.trial) == (True, 4, None)


@pytest.mark.parametrize("head_state", ["none", "rocksdb 16Gi"])
def test_without_hooks_another_store_for_the_head_is_rejected(new_world, head_state):
    world, wanted = new_world(), release(head_state=head_state)
    world.helm(release(head_state="rocksdb 8Gi"))
    world.apply_manifest(wanted)
    with pytest.raises(reconcile.Failed, match=f"from rocksdb 8Gi to {head_state}: run `kubectl delete"):
        world.setup(wanted).apply()


@pytest.mark.parametrize("broken_pods", [1, 2])
def test_a_broker_that_cannot_start_ends_the_upgrade_and_a_rollback_repairs_it(world, broken_pods):
    with pytest.raises(reconcile.Failed, match="check_starts"):
        world.helm(release(), "no certificate")
    assert world.deleted == GROUPS[:2]
    if broken_pods == 2:  # A node fails, and KubeRay replaces its pod from the new template.
        world.pods = {name: pod for name, pod in world.pods.items() if pod["group"] != "broker-1"}
        world.wait()
    install(world)
    assert world.revisions() == dict.fromkeys(GROUPS, "one")
    assert world.deleted[2:] == GROUPS[: 1 + broken_pods]


def test_corrected_values_replace_the_pods_of_a_first_installation_that_never_started(new_world):
    world = new_world()
    world.apply_manifest(release(), "unpullable")
    world.redis_pod = "unpullable"
    world.wait()
    install(world)
    assert (world.created, world.redis_pod, world.revisions()) == (1, "one", dict.fromkeys(GROUPS, "one"))


def test_a_job_does_nothing_while_the_raycluster_has_other_values(world):
    world.apply_manifest(release(digest="second"), "two")
    with pytest.raises(AssertionError, match="is still waiting"):
        world.setup(release(digest="third")).apply()
    assert (world.deleted, len(world.jobs)) == ([], 2)


def test_a_job_stops_when_a_later_upgrade_has_changed_the_raycluster(world, monkeypatch):
    monkeypatch.setattr(world, "wait", lambda: world.apply_manifest(release(digest="later"), "three"))
    with pytest.raises(apis.Unavailable, match="other values"):
        world.helm(release(), "two")
    assert not world.deleted


def test_earlier_jobs_are_deleted_so_that_their_values_can_be_applied_again(world):
    world.apply_manifest(release(digest="second"))
    world.jobs["raftlog-apply-later"] = "99999"
    world.setup(release(digest="second")).apply()
    assert list(world.jobs) == ["raftlog-apply-second", "raftlog-apply-later"]
    world.setup(release(digest="second")).prepare()
    assert not world.jobs


def test_logins_are_required_before_a_pod_of_a_running_cluster_gets_the_kafka_port(new_world):
    world = new_world()
    world.helm(release(kafka=False))
    with pytest.raises(reconcile.Failed):
        world.helm(release(), "no certificate")
    assert world.is_login_required


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"kind": "Status", "message": "pods \\"a\\" is forbidden"}', 'pods "a" is forbidden'),
        (b"Unauthorized\n", "Unauthorized"),
        (b"[]", "[]"),
    ],
)
def test_an_error_response_is_shown_as_plain_text(body, expected):
    assert apis._explanation(body) == expected
