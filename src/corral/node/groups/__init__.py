"""The group service of corrald, which serves the programs of `corral.client.groups`."""
