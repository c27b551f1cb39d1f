"""Shows whether a sound block is current, and whose data it names: by the old commits, the bitmaps and the totals."""
