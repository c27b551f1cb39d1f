"""The programs of reservations.py: `reservation_programs.py sg_persist|fence_scsi ...`.

They read the environment variables RESERVATIONS (the state), HOST (the initiator) and DENY (a host that the storage
refuses). An action of fence_scsi starts a dozen of them, so they import few modules.
"""

import fcntl
import json
import os
import re
import sys

METADATA = f"{os.path.dirname(__file__)}/../support/fence/metadata/fence_scsi.xml"


def command(keys: dict[str, str], state: dict, host: str, action: str, key: str, other: str) -> int:
    """One command of the initiator `host`. 24 is sg_persist's status for a reservation conflict."""
    if os.environ.get("DENY") == host:
        return 5  # illegal request: no persistent reservations
    if action == "register":
        keys[host] = other
        return 0
    if keys.get(host) != key:
        return 24
    if action == "reserve":
        if state["holder"] not in ("", key):
            return 24
        state["holder"] = key
    else:
        for name in [name for name, registered in keys.items() if registered == other]:
            del keys[name]
        if state["holder"] == other:
            state["holder"] = key
    return 0


def sg_persist(arguments: list[str], state: dict, host: str) -> int:
    given = dict(zip(arguments, [*arguments[1:], ""], strict=True))
    if "-V" in given:
        return 0
    if os.environ.get("DENY") == host:
        return 5
    if "-k" in given:
        print("  PR generation=0x1, registered reservation keys follow:")
        for key in state["keys"].values():
            print(f"    0x{key}")
        return 0
    if "-r" in given:
        print(
            f"  PR generation=0x1, Reservation follows:\n    Key=0x{state['holder']}\n" if state["holder"] else "none"
        )
        return 0
    action = "register" if "-I" in given else "reserve" if "-R" in given else "preempt"
    return command(state["keys"], state, host, action, given.get("-K", ""), given.get("-S", ""))


def fence_scsi(lines: dict[str, str], state: dict, host: str) -> int:
    action, key, keys = lines["action"], lines.get("key", ""), state["keys"]
    if action == "metadata":
        with open(METADATA) as file:
            print(file.read())
        return 0
    if os.environ.get("DENY") == host:
        print("Cannot get registration keys", file=sys.stderr)
        return 1
    if action == "on":
        status = command(keys, state, host, "register", "", key)
        return status or (0 if state["holder"] else command(keys, state, host, "reserve", key, ""))
    if action == "status":
        return 0 if key in keys.values() else 2
    if key not in keys.values():
        print("Success: Already OFF")
        return 0
    return 1 if host not in keys else command(keys, state, host, "preempt", keys[host], key)


def main(program: str, arguments: list[str]) -> int:
    path, host = os.environ["RESERVATIONS"], os.environ["HOST"]
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with open(path) as file:
            state = json.load(file)
        if program == "fence_scsi":
            lines = dict(re.findall(r"^([^=\n]+)=(.*)$", sys.stdin.read(), re.MULTILINE))
            status = fence_scsi(lines, state, host)
        else:
            status = sg_persist(arguments, state, host)
        with open(f"{path}.new", "w") as file:
            json.dump(state, file)
        os.replace(f"{path}.new", path)
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
