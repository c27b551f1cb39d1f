import pytest

from corral.real.net.address import names_only_itself, parse, unparse


@pytest.mark.parametrize(
    ("address", "parts"),
    [
        ("127.0.0.1:7010", ("127.0.0.1", 7010)),
        ("node-3.example:0", ("node-3.example", 0)),
        ("[::1]:65535", ("::1", 65535)),
    ],
)
def test_reads_host_and_port(address: str, parts: tuple[str, int]) -> None:
    assert parse(address) == parts


@pytest.mark.parametrize(
    "address", ["", ":", "host", "host:", ":80", "host:65536", "host:-1", "host:٣", "::1:80", "host:" + "9" * 5000]
)
def test_refuses_what_is_no_address(address: str) -> None:
    with pytest.raises(ValueError, match="address"):
        parse(address)


def test_writes_what_it_reads() -> None:
    assert unparse(("127.0.0.1", 1)) == "127.0.0.1:1"
    assert unparse(("::1", 1, 0, 0)) == "[::1]:1"
    assert parse(unparse(("::1", 1, 0, 0))) == ("::1", 1)


@pytest.mark.parametrize(
    ("host", "ip", "itself"),
    [
        ("alpha", "127.0.1.1", True),  # Debian's installer
        ("node1.example", "127.0.0.1", True),  # images that add the machine's name to the line of localhost
        ("node1", "::1", True),
        ("beta", "127.0.0.12", False),  # a cluster on one machine, with names of its own
        ("node1", "192.0.2.1", False),
        ("localhost", "127.0.0.1", False),
        ("127.0.1.1", "127.0.1.1", False),
        ("::1", "::1", False),
    ],
)
def test_finds_the_name_that_leads_only_to_its_own_machine(host: str, ip: str, itself: bool) -> None:
    assert names_only_itself(host, ip, machine="node1") is itself
