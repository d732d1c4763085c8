"""Controls the Kubernetes rig by hand. The tests use a rig that is already up, and leave it running."""

from __future__ import annotations

import argparse
import os
import sys

from tests.kubernetes import rig
from tests.kubernetes.rig import cache, images, machines


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.kubernetes", description=__doc__)
    commands = parser.add_subparsers(dest="action", required=True)
    commands.add_parser("prepare", help="only install the programs and build all images")
    commands.add_parser("up", help="start Kubernetes, after building whatever is missing")
    run = commands.add_parser("run", help="run a command, such as kubectl or helm, inside the rig")
    run.add_argument("command", nargs=argparse.REMAINDER)
    commands.add_parser("load", help=f"rebuild {images.CURRENT} from the working tree, for new pods")
    commands.add_parser("down", help="end all processes of the rig")
    arguments = parser.parse_args()
    match arguments.action:
        case "prepare":
            cache.check_machine()
            cache.install_programs()
            images.build()
        case "up":
            rig.up()
            print(f"Kubernetes is up. Its logs are in {machines.STATE / 'log'}.")
        case "run":
            command = machines.command_inside(*arguments.command or ["bash"])
            os.execvp(command[0], command)
        case "load":
            rig.load()
        case "down":
            machines.stop()


if __name__ == "__main__":
    try:
        main()
    except cache.RigError as error:
        sys.exit(str(error))
