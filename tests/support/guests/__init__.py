"""A model of hosts with libvirt, in which the real service and keeper of protected guests run in virtual time."""
