"""Prepares the test hosts, or acts on those that ``KEEP_HOSTS=1 make machines`` has left running."""

import argparse
import sys

from tests.kubernetes.rig.cache import RigError
from tests.machines import downloads, hosts

parser = argparse.ArgumentParser(prog="python -m tests.machines", description=__doc__)
commands = parser.add_subparsers(dest="action", required=True)
commands.add_parser("prepare", help="check this machine, and download what the hosts need")
commands.add_parser("down", help="end all hosts")
on = commands.add_parser("on", help="run a shell command on the host 192.0.2.HOST")
on.add_argument("host", type=int)
on.add_argument("command")
arguments = parser.parse_args()
try:
    if arguments.action == "prepare":
        downloads.prepare()
    elif arguments.action == "down":
        hosts.stop()
    else:
        done = hosts.attempt(arguments.host, arguments.command)
        print(done.stdout, end="")
        sys.exit(done.returncode)
except RigError as error:
    sys.exit(str(error))
