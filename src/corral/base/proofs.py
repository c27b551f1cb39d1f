"""The proofs of a successful fence, strongest first. Plain ints: the weakest of a method's devices is their maximum."""

from typing import Final

NONE: Final = 0  # nothing: a gate such as fence_heuristics_ping, or an averted fence
POWERED: Final = 1  # the machine was switched off, and was seen to be off
KILLED: Final = 2  # every process of that incarnation has ended; a newer incarnation was not touched
KEYED: Final = 3  # the storage refuses that node's writes
WAITED: Final = 4  # the time within which a watchdog must have fired has passed
MANUAL: Final = 5  # an operator's recorded confirmation
PROOF_NAMES: Final = ("none", "powered", "killed", "keyed", "waited", "manual")
