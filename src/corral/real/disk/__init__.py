"""The block devices and images of the real World."""
