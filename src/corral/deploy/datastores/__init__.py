"""The datastores of a cluster (docs/storage/datastores.md).

| file | content |
|---|---|
| commands.py | the steps of `corral datastore`, on the operator's machine |
| mounts.py | the lines in /etc/fstab, the mounts and the guests' platform of one host |
| lun.py | the work of one host on a LUN that is not mounted |
"""
