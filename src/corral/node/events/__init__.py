"""The event service of corrald, which serves the programs of `corral.client.events`."""
