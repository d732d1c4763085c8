"""A network of namespaces in which every IP packet is delayed. It needs root, util-linux and iproute2.

Many kernels of virtual machines lack netem, so a relay process delays the packets instead. Each host is a
network namespace whose only link is a TUN device. The relay reads a packet from one device, holds it, and
writes it to the device of its destination. TCP runs end to end, so its windows and acknowledgements see the
delay. The calling process is one more host, and must already be in a network namespace of its own.

The relay and the probe that measures the round-trip time are processes that run this file.
"""

import fcntl
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, Final

from contenders.base import REPLICAS, Host

SUBNET: Final = "10.213.0"
MTU: Final = 65_000
"""Large packets keep the relay's share of the processor small, as a network card's offloading does."""
CLOSED_PORT: Final = 9
PROBE_INTERVAL_S: Final = 0.05
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x0001 | 0x1000  # IFF_TUN | IFF_NO_PI


@contextmanager
def delayed_network(round_trip_s: float) -> Iterator[list[Host]]:
    """Create three hosts, with at least this round-trip time between any two and to the caller."""
    with ExitStack() as stack:
        _ip(Host(), "link set lo up")
        devices, hosts = {}, []
        for number in range(1 + REPLICAS):
            name, host = f"delayed{number}", Host(f"{SUBNET}.{number + 1}")
            devices[host.address] = device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            stack.callback(os.close, device)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER))
            if number > 0:  # the first device stays with the caller
                holder = stack.enter_context(_helper(["unshare", "--net", "sh", "-c", "echo && exec cat"]))
                _ip(Host(), f"link set {name} netns {holder.pid}")
                host = host._replace(prefix=("nsenter", f"--net=/proc/{holder.pid}/ns/net"))
                _ip(host, "link set lo up")
                hosts.append(host)
            _ip(host, f"address add {host.address}/24 dev {name}")
            _ip(host, f"link set {name} mtu {MTU} txqueuelen 10000 up")
        command = [sys.executable, __file__, "relay", json.dumps(devices), str(round_trip_s / 2)]
        stack.enter_context(_helper(command, pass_fds=list(devices.values())))
        yield hosts


@contextmanager
def round_trips(host: Host) -> Iterator[list[float]]:
    """Probe a host during the block. Afterwards the yielded list holds the round-trip times in seconds."""
    times: list[float] = []
    with _helper([sys.executable, __file__, "probe", host.address]) as process:
        yield times
        times += json.loads(process.communicate()[0])


def _ip(host: Host, command: str) -> None:
    subprocess.run([*host.prefix, "ip", *command.split()], check=True)


@contextmanager
def _helper(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that prints a line when it is ready, and exits when its standard input is closed."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **options) as process:
        if not process.stdout.readline():
            raise RuntimeError(f"{' '.join(command[:3])} exited before it was ready")
        yield process


def relay(devices: dict[str, int], delay_s: float) -> None:
    """Pass IPv4 packets between the devices, each after ``delay_s``."""
    routes = {socket.inet_aton(address): device for address, device in devices.items()}
    held: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0.0, held[0][0] - time.monotonic()) if held else None
        for source in select.select([sys.stdin, *devices.values()], [], [], timeout)[0]:
            if source is sys.stdin:
                return
            with suppress(BlockingIOError):
                while packet := os.read(source, MTU):
                    if packet[0] >> 4 == 4 and packet[16:20] in routes:
                        held.append((time.monotonic() + delay_s, routes[packet[16:20]], packet))
        while held and held[0][0] <= time.monotonic():
            os.write(*held.popleft()[1:])


def probe(address: str) -> None:
    """Time connections to a closed port, which the host's kernel rejects after one round trip."""
    times = []
    while not select.select([sys.stdin], [], [], PROBE_INTERVAL_S)[0]:
        with socket.socket() as connection:
            began = time.perf_counter()
            with suppress(ConnectionRefusedError):
                connection.connect((address, CLOSED_PORT))
            times.append(time.perf_counter() - began)
    print(json.dumps(times))


if __name__ == "__main__":
    # Without real-time priority, busy brokers would keep these processes waiting, and so add to the delay.
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    print(flush=True)
    if sys.argv[1] == "relay":
        relay(json.loads(sys.argv[2]), float(sys.argv[3]))
    else:
        probe(sys.argv[2])
