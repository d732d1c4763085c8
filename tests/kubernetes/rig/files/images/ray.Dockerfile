# A stand-in for rayproject/ray, with the same user, paths and time zone. The context is a Python from conda-forge.
FROM debian
RUN useradd --create-home --shell /bin/bash --uid 1000 --gid 100 ray \
    && printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' > /etc/pip.conf
COPY --chown=1000:100 . /home/ray/anaconda3
ENV PATH=/home/ray/anaconda3/bin:$PATH HOME=/home/ray LC_ALL=C.UTF-8 LANG=C.UTF-8 TZ=America/Los_Angeles
USER 1000
WORKDIR /home/ray
RUN echo 'export PATH=$HOME/anaconda3/bin:$PATH' | tee -a .bashrc >> .profile

# Every Ray in every pod gets the environment of `keep_to_itself` in tests/ray/ray_nodes.py. Without it, Ray's head
# would query the clouds' metadata addresses and send usage reports.
ENV RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=http://127.0.0.1:9/ AWS_EC2_METADATA_DISABLED=true
RUN echo 'provider: {type: local}' > ray_bootstrap_config.yaml

ARG RAY_VERSION
# The pins are those of Ray's image (python/deplocks/base_deps/ray_base_deps_py3.14.lock in Ray's repository), for the
# packages that raftlog upgrades, and for those that depend on them.
RUN pip install --no-cache-dir "ray[default,data,client]==$RAY_VERSION" \
    boto3==1.29.7 botocore==1.32.7 urllib3==2.0.7 cryptography==44.0.3 pyOpenSSL==25.1.0 msal==1.34.0b1 PyJWT==2.12.1
