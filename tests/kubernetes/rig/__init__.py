"""A real Kubernetes with four nodes and KubeRay's operator, in private namespaces of this machine.

The rig has no route out, and changes neither the machine's kernel settings nor its cgroups.

- ``cache`` checks the machine and installs the programs.
- ``images`` builds the container images.
- ``machines`` starts and stops the control plane and the nodes, with the scripts in ``files``.
- ``kubectl`` reads and changes the objects in Kubernetes.
- ``argo_cd`` runs Argo CD, for the scenario that needs it.
"""

from __future__ import annotations

from tests.kubernetes.rig import cache, images, kubectl, machines


def up() -> None:
    """Start the rig unless it is up, and give its nodes the image of the working tree."""
    cache.check_machine()
    cache.install_programs()
    images.build()
    if not machines.is_up():
        cache.say("starting Kubernetes")
        try:
            machines.start()
            machines.until(
                f"all nodes are ready (their logs are in {machines.STATE / 'log'})",
                lambda: kubectl.ready_nodes() == set(machines.NODES),
            )
            kubectl.provide_volumes()
        except BaseException:
            machines.stop()
            raise
    machines.load_images()


def load() -> None:
    """Rebuild the images from the working tree, and import them into the nodes."""
    images.build()
    machines.load_images()
