"""Stand-ins for fence agents and Pacemaker, and the metadata of real agents."""
