"""The work that an operator or a recovery begins on a mounted filesystem: grow, jadd, trim, freeze, quotas,
scrub, restart and the replay of journals."""
