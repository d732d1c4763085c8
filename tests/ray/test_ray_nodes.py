"""Tests the helpers that start Ray clusters for the other tests."""

import pytest
import ray
from ray_nodes import keep_to_itself, local_ray


def test_the_shared_cluster_is_attached_again_after_a_private_one(ray_session):
    shared = ray.get_runtime_context().gcs_address
    with local_ray() as nodes:
        assert ray.get_runtime_context().gcs_address == nodes.address != shared
    assert ray.get_runtime_context().gcs_address == shared
    assert ray.get(ray.remote(lambda: 7).remote()) == 7


def test_a_test_cannot_start_ray_by_accident(tmp_path, monkeypatch):
    for name, value in keep_to_itself(tmp_path / "home").items():  # in case Ray does start
        monkeypatch.setenv(name, value)
    with local_ray():
        ray.shutdown()
        with pytest.raises(AssertionError, match="none is attached"):
            ray.init("local")
