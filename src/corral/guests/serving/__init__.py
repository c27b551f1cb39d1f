"""The parts of the service of one host."""
