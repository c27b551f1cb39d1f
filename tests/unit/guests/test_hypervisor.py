"""The adapter for libvirt, with answers that real daemons give only for a moment or in some installations."""

import asyncio
from itertools import product
from unittest.mock import Mock

import pytest

from corral.base.errors import ClusterError
from corral.guests.adapters import hookfile, hypervisor, migrations
from corral.guests.pure import rules, states
from corral.guests.pure.records import HOOK_FAILS, Guest, Runner, Wanted
from corral.snapshots import definition
from corral.snapshots.definition import Copy
from tests.unit.guests.domains import UUID, xml_with

RUNNING, PAUSED, SHUTDOWN = 1, 3, 4


class LibvirtError(Exception):
    pass


@pytest.fixture
def libvirt(monkeypatch):
    module = Mock(libvirtError=LibvirtError, VIR_DOMAIN_PAUSED=PAUSED, VIR_DOMAIN_SHUTDOWN=SHUTDOWN)
    module.open().getAllDomainStats.return_value = []
    module.open().listAllDomains.return_value = []
    monkeypatch.setattr(hypervisor, "load_libvirt", lambda: module)
    monkeypatch.setattr(hypervisor.Hypervisor, "_take_events", lambda _: None)
    return module


@pytest.fixture
def host(libvirt):
    connected = hypervisor.Hypervisor("test:///default", Mock())
    asyncio.run(connected.domains())
    return connected


@pytest.mark.parametrize(("state", "reason", "is_up"), [(RUNNING, 1, True), (PAUSED, 2, False), (SHUTDOWN, 0, False)])
def test_the_source_of_a_migration_is_not_up_again_while_it_ends(libvirt, host, state, reason, is_up):
    domain = Mock(UUIDString=lambda: UUID, maxMemory=lambda: 1024)
    libvirt.open().getAllDomainStats.return_value = [(domain, {"state.state": state, "state.reason": reason})]
    found = asyncio.run(host.domains())[UUID]
    assert (found.end, found.is_up) == (None, is_up)


@pytest.mark.parametrize("version", [9_000_000, 11_003_000])
def test_a_migration_does_not_need_the_datastore_in_shared_filesystems(libvirt, host, version):
    for bit, name in enumerate(("LIVE", "PEER2PEER", "PERSIST_DEST", "AUTO_CONVERGE", "TUNNELLED", "UNSAFE")):
        setattr(libvirt, f"VIR_MIGRATE_{name}", 1 << bit)
    libvirt.open().getLibVersion.return_value = version
    domain = in_state(libvirt, (RUNNING, 1))
    asyncio.run(host.migrations.migrate(UUID, Mock(), 60))
    _, _, flags = domain.migrateToURI3.call_args.args
    assert flags & libvirt.VIR_MIGRATE_UNSAFE


def test_a_reboot_that_ends_qemu_leaves_the_guest_wanted(libvirt, host):
    """libvirt 11.6 reboots a guest with TDX by a new QEMU. If that start fails, the service must repeat it."""
    host._event(None, Mock(UUIDString=lambda: UUID), libvirt.VIR_DOMAIN_EVENT_STOPPED, 7, None)
    runner = Runner(1, "boot", 1, 0, is_up=True)
    guest = Guest(definition.parse(xml_with()), 1, wanted=Wanted.ON, runners=(runner,))
    assert rules.ended(guest, runner, host._changed.call_args.args[1], str).wanted is Wanted.ON


def test_a_passing_state_is_explained_only_if_it_lasts(libvirt, host, monkeypatch):
    def explanation(state, at):
        monkeypatch.setattr(hypervisor, "time", Mock(monotonic=lambda: at))
        libvirt.open().getAllDomainStats.return_value = [(domain, {"state.state": state[0], "state.reason": state[1]})]
        return asyncio.run(host.domains())[UUID].pause

    domain = Mock(UUIDString=lambda: UUID, maxMemory=lambda: 1024)
    assert [explanation(states.MIGRATING, at) for at in (0, 60)] == ["", ""]
    assert "for a migration" in explanation(states.MIGRATING, 61)
    assert [explanation((RUNNING, 1), 62), explanation(states.MIGRATING, 63)] == ["", ""]


def test_each_state_is_explained_unless_the_guest_runs_or_a_user_has_paused_it():
    found = {state: states.active_domain("g", 0, state, 3600) for state in product(range(12), range(20))}
    silent = {state for state, domain in found.items() if not (domain.pause or domain.has_io_error)}
    assert silent == {(RUNNING, reason) for reason in range(20) if reason != 11} | {states.BY_USER}
    assert "the state 11 with the reason 19" in found[11, 19].pause
    assert all(domain.is_up for domain in found.values() if domain.can_resume), "GUEST-1"


def in_state(libvirt, state):
    """Returns a guest that obeys as libvirt 9.0 does."""

    def shutdown():
        if domain.state()[0] != RUNNING:
            raise LibvirtError("domain is not running")

    def run():
        domain.state.return_value = [RUNNING, 8]

    domain = libvirt.open().lookupByUUIDString.return_value = Mock(XMLDesc=xml_with, UUIDString=lambda: UUID)
    domain.state.return_value, libvirt.open().listAllDomains.return_value = [*state], [domain]
    domain.shutdown.side_effect, domain.pMWakeup.side_effect, domain.resume.side_effect = shutdown, run, run
    return domain


@pytest.mark.parametrize(
    ("state", "obeys"), [((states.ASLEEP, 0), True), (states.BY_USER, True), (states.MIGRATING, False), ((3, 0), False)]
)
def test_a_guest_is_woken_or_resumed_for_its_shutdown_if_that_is_safe(libvirt, host, state, obeys):
    domain = in_state(libvirt, state)
    asyncio.run(host.resume(UUID))
    asyncio.run(host.stop(UUID, force=False))
    assert (domain.shutdown.called, domain.state()[0] == RUNNING) == (obeys, obeys)


def test_a_sleeping_guest_is_woken_before_its_migration(libvirt, host):
    for name in ("LIVE", "PEER2PEER", "PERSIST_DEST", "AUTO_CONVERGE", "TUNNELLED", "UNSAFE"):
        setattr(libvirt, f"VIR_MIGRATE_{name}", 0)
    domain = in_state(libvirt, (states.ASLEEP, 0))
    asyncio.run(host.migrations.migrate(UUID, Mock(), 60))
    assert [name for name, *_ in domain.method_calls if name != "state"] == ["pMWakeup", "migrateToURI3"]


@pytest.mark.parametrize(
    ("state", "left", "calls"),
    [(states.WOKEN, 0, ["suspend", "resume"]), (states.WOKEN, 4096, []), (states.MIGRATING, 0, [])],
)
def test_an_abort_pauses_only_a_guest_for_whose_pause_libvirt_waits(libvirt, host, monkeypatch, state, left, calls):
    def suspend():
        domain.state.return_value, domain.jobStats.return_value = [*states.MIGRATING], {}

    monkeypatch.setattr(migrations, "EVENT_S", 0)
    domain, operation = in_state(libvirt, state), libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT
    domain.jobStats.return_value = {"operation": operation, "data_processed": 1 << 20, "data_remaining": left}
    domain.suspend.side_effect = suspend
    asyncio.run(host.migrations.abort_migration(UUID))
    assert [name for name, *_ in domain.method_calls if name not in ("state", "jobStats")] == ["abortJob", *calls]


def test_a_look_calls_only_functions_of_libvirt_that_read(libvirt, host):
    """GUEST-10"""
    domain, guest = in_state(libvirt, (RUNNING, 1)), definition.parse(xml_with())
    domain.XMLDesc, domain.maxMemory, domain.name = lambda *_: guest.xml, lambda: 1024, lambda: guest.name
    domain.listAllSnapshots = domain.listAllCheckpoints = lambda _: []
    libvirt.VIR_DOMAIN_XML_SECURE, libvirt.VIR_DOMAIN_XML_INACTIVE = 1, 2
    libvirt.open().getAllDomainStats.return_value = [(domain, {"state.state": RUNNING, "state.reason": 1})]
    assert asyncio.run(host.domains())[UUID].autostart
    assert asyncio.run(host.copies({UUID: guest.name}))[UUID].stored
    asyncio.run(host.migrations.migrated_bytes(UUID))
    assert {name for name, *_ in domain.method_calls} <= {"ID", "isActive", "isPersistent", "jobStats"}


def test_datastores_are_found_through_links_and_pools_and_read_once(libvirt, host, tmp_path, monkeypatch):
    places = {str(tmp_path / name): name for name in "abcd"}
    (tmp_path / "images").symlink_to(tmp_path / "a")
    (tmp_path / "link").symlink_to(tmp_path / "b/disk")
    disks = f"""
        <disk type='file'><source file='{tmp_path}/images/disk'/><target dev='vdb'/></disk>
        <disk type='file'><source file='{tmp_path}/link'/><target dev='vdc'/></disk>
        <disk type='volume'><driver type='raw'/><source pool='default' volume='disk'/><target dev='vdd'/></disk>
        <disk type='file' device='cdrom'><source file='{tmp_path}/d/cd'/><target dev='sda'/><readonly/></disk>"""
    read = libvirt.open().lookupByUUIDString().XMLDesc = Mock(return_value=xml_with(disks))
    (tmp_path / "default.xml").write_text(f"<pool type='dir'><target><path>{tmp_path}/c</path></target></pool>")
    monkeypatch.setattr("corral.guests.adapters.pools.POOLS", (tmp_path,))
    for _ in range(2):
        assert asyncio.run(host.datastores({UUID: "g"}, places)) == {UUID: ("a", "b", "c")}
    assert read.call_count == 1


@pytest.mark.parametrize("policy", ["", "startupPolicy='optional'"])
@pytest.mark.parametrize("is_late", [False, True])
def test_only_a_missing_medium_is_left_out_of_the_first_starts(libvirt, host, tmp_path, caplog, policy, is_late):
    """libvirt leaves an optional medium out after any error."""
    source = f"<source file='{tmp_path}/cd' {policy}/><target dev='sda'/>"
    domain, libvirt.VIR_DOMAIN_START_FORCE_BOOT = in_state(libvirt, (5, 0)), 8
    domain.XMLDesc = lambda _: xml_with(f"<disk type='file' device='cdrom'>{source}</disk>")
    (tmp_path / "cd").symlink_to("cd")
    with pytest.raises(ClusterError, match="cd cannot be read: Too many levels"):
        asyncio.run(host.start(UUID, from_disk=False))
    assert not domain.method_calls
    if not is_late:
        (tmp_path / "cd").unlink()
    asyncio.run(host.start(UUID, from_disk=False, skips_failing_media=is_late))
    assert (domain.updateDeviceFlags.called, domain.createWithFlags.called) == (not policy, True)
    assert f"runs without its medium '{tmp_path}/cd'" in caplog.text


def test_a_hook_that_libvirt_cannot_run_is_announced(host):
    assert not host.findings
    host.hook._judge(f"Child process ({hookfile.HOOK} corral-hook-test prepare) unexpected exit status 126")
    assert [(each.kind, "status 126" in each.text) for each in host.findings] == [(HOOK_FAILS, True)]


def test_a_stop_fails_only_if_the_guest_is_still_active(libvirt, host):
    libvirt.open().lookupByUUIDString().destroy.side_effect = LibvirtError("domain is not running")
    libvirt.open().listAllDomains.return_value = [Mock(UUIDString=lambda: "another")]
    asyncio.run(host.stop(UUID, force=True))
    libvirt.open().listAllDomains.return_value.append(Mock(UUIDString=lambda: UUID))
    with pytest.raises(ClusterError, match="libvirt reports"):
        asyncio.run(host.stop(UUID, force=True))


def test_a_network_is_found_after_a_restart_of_virtnetworkd(libvirt, host):
    guest = definition.parse(xml_with("<interface type='network'><source network='lan'/></interface>"))
    libvirt.open().listNetworks.side_effect = LibvirtError("internal error: client socket is closed")
    fresh = libvirt.open.return_value = Mock(listNetworks=lambda: ["lan"])
    assert asyncio.run(host.lacks([guest])) == {UUID: ([], "")}
    fresh.close.assert_called_once()


def test_each_thing_that_a_host_lacks_is_named(libvirt, host):
    devices = "<interface><source bridge='absent0'/><filterref filter='clean'/></interface><secret uuid='key'/>"
    cpu = "<cpu mode='custom'><model>EPYC</model></cpu>"
    guest = definition.parse(xml_with(devices).replace("<devices>", f"{cpu}<devices>"))
    connection = libvirt.open()
    connection.listNWFilters = connection.listAllSecrets = list
    missing = [f"its {each} is missing" for each in ("network absent0", "filter clean", "secret key")]
    for call, error in ((connection.compareHypervisorCPU, "no svm"), (connection.getDomainCapabilities, "no q35")):
        call.side_effect = LibvirtError(error)
        assert asyncio.run(host.lacks([guest])) == {UUID: ([*missing, f"libvirt reports: {error}"], "")}


def test_a_guest_that_was_read_during_its_start_is_read_again_after_its_end(host, monkeypatch, tmp_path):
    """It has no status file at either time."""
    guest = definition.parse(xml_with())
    copies = [Copy(guest, guest), Copy(None, guest)]
    monkeypatch.setattr(hypervisor, "QEMU_STATE", tmp_path)
    monkeypatch.setattr(host, "_copy_of", Mock(side_effect=copies))
    assert [asyncio.run(host.copies({UUID: guest.name}))[UUID] for _ in range(3)] == [*copies, copies[1]]
