"""The former name of `corral.client.events`."""

from corral.client.events import Channel, Subscription

__all__ = ["Channel", "Subscription"]
