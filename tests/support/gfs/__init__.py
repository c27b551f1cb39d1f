"""The surroundings of a filesystem in memory: a world, a disk and lock managers."""
