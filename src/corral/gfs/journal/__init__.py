"""The journal of one slot: its transactions, their blocks on the disk, and their replay."""
