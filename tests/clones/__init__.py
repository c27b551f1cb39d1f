"""Clones of an image that a guest writes, on two kernels."""
