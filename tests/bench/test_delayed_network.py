"""The benchmarks' network delays packets between any two hosts."""

import errno
import json
import os
import shutil
import subprocess
import sys

import pytest
from _conditions import ROOT

SCRIPT = '''
import subprocess, sys
from _delayed_network import delayed_network

CONNECT = """
import socket, sys, time
began = time.monotonic()
print([socket.socket().connect_ex((sys.argv[1], 9)), time.monotonic() - began], flush=True)
"""
with delayed_network(0.2) as hosts:
    for prefix, target in (((), hosts[0]), (hosts[0].prefix, hosts[1]), (hosts[2].prefix, hosts[0])):
        subprocess.run([*prefix, sys.executable, "-c", CONNECT, target.address], check=True)
'''


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("ip") or not os.path.exists("/dev/net/tun"),
    reason="needs root, iproute2 and TUN devices",
)
def test_a_round_trip_takes_at_least_the_delay():
    done = subprocess.run(
        ["unshare", "--net", sys.executable, "-c", SCRIPT],
        env=os.environ | {"PYTHONPATH": str(ROOT / "bench")},
        stdout=subprocess.PIPE,
        check=True,
    )
    outcomes = [json.loads(line) for line in done.stdout.splitlines()]
    assert [error for error, _ in outcomes] == [errno.ECONNREFUSED] * 3
    assert min(seconds for _, seconds in outcomes) >= 0.2
