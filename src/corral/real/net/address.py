"""Addresses are `host:port`; an IPv6 host stands in brackets: `[::1]:7010`."""

import ipaddress
import socket
from typing import Any, Final

from corral.base.endpoints import bare, bracketed, split

INSTALLER_ADDRESS: Final = "127.0.1.1"  # Debian's installer gives it to the machine's own name in /etc/hosts
EVERYWHERE: Final = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}


def parse(address: str) -> tuple[str, int]:
    """Raises ValueError with a sentence for the operator."""
    host, port = split(address)
    if port is None:
        raise ValueError(f"address {address[:100]!r} is not host:port")
    if ":" in host and bare(host) == host:
        raise ValueError(f"address {address!r}: an IPv6 host needs brackets, [{host}]:{port}")
    if not bare(host):
        raise ValueError(f"address {address!r} has no host; to listen on all addresses use 0.0.0.0 or [::]")
    return bare(host), port


def unparse(name: Any) -> str:
    """The address as text, from the name that a socket reports for itself or its peer."""
    return f"{bracketed(name[0])}:{name[1]}"


def names_only_itself(host: str, ip: str, machine: str) -> bool:
    """Returns whether `host` is the name of this machine (`machine` is the result of gethostname) and /etc/hosts
    resolves it to the loopback address `ip`. Other machines resolve that name to another address, where a socket bound
    to `ip` cannot be reached. A numeric address and `localhost` are taken literally."""
    if is_numeric(host) or not is_loopback(ip):
        return False
    label = host.lower().partition(".")[0]
    return ip == INSTALLER_ADDRESS or (label != "localhost" and label == machine.lower().partition(".")[0])


def is_loopback(ip: str) -> bool:
    return ipaddress.ip_address(ip.partition("%")[0]).is_loopback


def is_numeric(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
