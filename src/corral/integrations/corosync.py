"""The former name of `corral.corrald.memberships.corosync`. Configurations and older daemons start it by this name."""

from corral.corrald.memberships.corosync import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
