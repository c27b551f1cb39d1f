"""corral's own transports (api/transport.py), and the code that loads one and reports its faults."""
