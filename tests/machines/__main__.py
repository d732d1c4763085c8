"""Prepares or boots the test hosts, or acts on running ones, such as those of ``KEEP_HOSTS=1``."""

import argparse
import sys

from tests.kubernetes.rig.cache import RigError
from tests.machines import downloads, hosts, operator_steps

parser = argparse.ArgumentParser(prog="python -m tests.machines", description=__doc__)
commands = parser.add_subparsers(dest="action", required=True)
commands.add_parser("prepare", help="check this machine, and download what the hosts need")
commands.add_parser("up", help="boot three empty machines, and a laptop with a clone")
commands.add_parser("boot", help="turn on the host 192.0.2.HOST").add_argument("host", type=int)
commands.add_parser("cut-power", help="turn off the host 192.0.2.HOST").add_argument("host", type=int)
commands.add_parser("down", help="end all hosts")
on = commands.add_parser("on", help="run a shell command on the host 192.0.2.HOST")
on.add_argument("host", type=int)
on.add_argument("command")
arguments = parser.parse_args()
try:
    if arguments.action == "prepare":
        downloads.prepare()
    elif arguments.action == "up":
        downloads.prepare()
        operator_steps.set_up_hosts()
    elif arguments.action == "boot":
        hosts.boot(arguments.host)
    elif arguments.action == "cut-power":
        hosts.cut_power(arguments.host)
    elif arguments.action == "down":
        hosts.stop()
    else:
        done = hosts.attempt(arguments.host, arguments.command)
        print(done.stdout, end="")
        sys.exit(done.returncode)
except RigError as error:
    sys.exit(str(error))
