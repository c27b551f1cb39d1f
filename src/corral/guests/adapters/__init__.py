"""The calls to libvirt, to QEMU, to the datastores and to this host."""
