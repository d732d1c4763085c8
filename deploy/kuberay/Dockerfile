# Ray with raftlog. Brokers outlive the job that starts them, so raftlog is in the image and is not shipped with a job.
#
#     docker build -f deploy/kuberay/Dockerfile -t raftlog:2.0.0 .        # from the top of the repository
#
# If you pass another RAY_VERSION with --build-arg, set the chart's value rayVersion to the same version.
# BASE_IMAGE may be any image that is built on Ray's own, such as rayproject/ray:2.61.0-py314-gpu.
ARG RAY_VERSION=2.61.0
ARG BASE_IMAGE=rayproject/ray:${RAY_VERSION}-py314
FROM ${BASE_IMAGE}

ARG RAY_VERSION
ARG EXTRAS=data,kafka,archive,deployments
COPY --chown=ray:users pyproject.toml README.md LICENSE raftlog-src/
COPY --chown=ray:users raftlog raftlog-src/raftlog
# Ray is named here so that pip fails if an extra needs another version, instead of replacing Ray.
# raftlog needs a newer cryptography than the image's pyOpenSSL and msal allow. With the old pyOpenSSL, `import boto3` fails.
RUN pip install --no-cache-dir --upgrade "./raftlog-src[${EXTRAS}]" "ray==${RAY_VERSION}" pyOpenSSL msal
COPY deploy/pipeline.py /opt/raftlog/pipeline.py
