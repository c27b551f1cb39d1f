"""The former name of `corral.corrald.memberships.heartbeat`. Configurations and older daemons start it by this name."""

from corral.corrald.memberships.heartbeat import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
