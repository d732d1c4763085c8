# Ray with raftlog in it: brokers outlive the job that starts them, so it is in the image and not shipped with a job.
#
#     docker build -f deploy/kuberay/Dockerfile -t raftlog:1.2.0 .        # from the top of the repository
FROM rayproject/ray:2.60.0-py311

COPY --chown=ray:users pyproject.toml README.md LICENSE raftlog-src/
COPY --chown=ray:users raftlog raftlog-src/raftlog
RUN pip install --no-cache-dir './raftlog-src[data,kafka,archive]'
COPY deploy/pipeline.py /opt/raftlog/pipeline.py
