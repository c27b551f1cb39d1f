"""The former name of `corral.corrald.memberships.tipc`. Configurations and older daemons start it by this name."""

from corral.corrald.memberships.tipc import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
