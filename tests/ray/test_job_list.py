"""The supervisor of deployments lists its own jobs, without the history of Ray's other jobs and drivers."""

import tempfile

import pytest
from ray.job_submission import JobSubmissionClient
from ray_nodes import RayNodes, attached_to
from waiting import until

from raftlog.deployment.on_ray import ray_jobs

pytestmark = pytest.mark.slow

OWN = "raftlog-a-0f-v1-r0-a1"


@pytest.fixture
def client(tmp_path):
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        nodes = RayNodes(tmp_path, sessions, 1, dashboard=True)
        try:
            with attached_to(nodes):
                yield ray_jobs._connect()
        finally:
            nodes.kill()


def test_the_list_has_only_jobs_of_deployments_and_describes_them_as_the_dashboard_does(client):
    assert client.list_jobs() == []
    client.submit_job(entrypoint="exit 3", submission_id=OWN, metadata={"raftlog_cluster": "default"})
    client.submit_job(entrypoint="true", submission_id="other")
    until("the job has ended", lambda: client.get_job_status(OWN).is_terminal())
    everything = JobSubmissionClient.list_jobs(client)
    assert {each.submission_id for each in everything} == {OWN, "other", None}  # None is this test's driver
    assert [each.submission_id for each in client.list_jobs()] == [OWN]
    (details,) = (each for each in everything if each.submission_id == OWN)
    (job,) = ray_jobs.RayJobs("default")._list()
    assert job == ray_jobs._job_of(details, ray_jobs._JOB_ID.fullmatch(OWN))
    assert (job.state, job.error) == ("failed", "the program exited with code 3")
    client.delete_job(OWN)
    assert client.list_jobs() == []
