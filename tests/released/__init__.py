"""Programs that follow the user pages of the previous release work, and the stored data of every release opens.

Each release has a folder with the name of its commit. f6fd770 is the first one, 3bc3758 is version 0.1.0, a85930e is
0.2.0, 2298fd2 is 0.3.0, 161ab48 is 0.4.0, and eb04dbc is 0.5.0. These files are stored data, and stay for ever:

*.toml           configurations with every key that the release accepts; short.toml has only those that it needs
settings.json    what these configurations mean
cluster.tar.xz   a cluster that lost power: configuration, certificates, state, filesystem with its journals;
                 from 0.4.0 on also a permanent status, snapshots, their points, and the streams of their transfers;
                 from 0.5.0 on also parked extents, series, notes and markers of restores, and the ids of two sites
files.tar.xz     files of recipes, the record of a guest, and the undo file of a repair, from 0.3.0 on
moves.json       the records and the files of moves that the service of 0.4.0 had under way

Only the folder of the newest release has its surface:

surface.json     the public names, the commands with their options, and the mount options
answers.json     the fields that each command prints with --json
mounted.json     the same for the commands that need a mount
snapshots.json   the same for the commands of snapshots and replicas
notes.json       the same for series, interrupted restores and a second site
guests.json      the same for the commands that ask the service of guests
metrics.json     the metrics with their types and labels
programs/        programs that use the public names

version.py       lists the releases, and runs commands and programs of one version
record.py        makes the lists and the archives of a new release, by surface.py, answers.py, stored.py, snapshots.py,
                 notes.py, parked.py and files.py
compare.py       finds what a later version has removed or given another meaning
mixed.py         a cluster with nodes of 0.5.0 and of this version; load.py is the program that keeps it busy
services.py      two hosts with libvirt, whose services of guests and commands have two versions

When a test here fails, the change breaks programs or data of users. Stored data must open. A name, an option or a field
may go only if users gain from that. Then edit the list by hand, and add the upgrade step to the changelog.
"""
