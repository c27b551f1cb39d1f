"""The locks that programs take on files: `fcntl` record locks and `flock`."""
