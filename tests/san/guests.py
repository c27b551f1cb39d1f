"""Protected guests on hosts that are fenced by keys, with softdog as the watchdog of their service.

The guest has only its firmware, because a QEMU in a kernel in user mode is too slow for Linux."""

import random
import re
import time

from tests.san.stage import Stage
from tests.support import builds
from tests.support.san.rig import on_each, wait_for
from tests.support.san.shape import CONTROL, TARGET, address
from tests.support.san.writers import mountpoint

UNIT = "'corral-guests@*'"
QEMU = "pgrep --runstates R,S --full '^/usr/bin/qemu-system-x86_64 -name guest=web,' || true"
XML = f"""\
<domain type='qemu'><name>web</name><memory unit='MiB'>32</memory><os><type arch='x86_64'>hvm</type></os><devices>
<disk type='file'><driver type='raw' cache='none'/><source file='{mountpoint(1)}/web.raw'/><target dev='hda'/></disk>
<memballoon model='none'/><controller type='usb' model='none'/></devices></domain>"""


def protect(stage: Stage) -> None:
    """Protects a guest, unless an earlier scenario has done that. `corral init` has started the service."""
    rig = stage.rig
    if rig.attempt(1, "corral guest list | grep ^web").status == 0:
        return
    assert f"lost=kill,grace={stage.setup.isolation * 5 // 6}" in rig.run(1, "cat /etc/fstab")
    rig.run_on_nodes("systemctl is-enabled corral-guests@lun1; sync --file-system /etc")
    rig.run(1, f'truncate -s 1M {mountpoint(1)}/web.raw; echo "{XML}" | virsh define /dev/stdin; virsh start web', 300)
    wait_for("the protection", lambda: rig.attempt(1, "corral guest protect web").status == 0, 400, pause=5)


def running_on(stage: Stage, *nodes: int) -> dict[int, str]:
    """Returns the pid of the QEMU on each of these nodes that has one."""
    found = {node: stage.rig.run(node, QEMU).strip() for node in nodes or stage.nodes}
    return {node: pid for node, pid in found.items() if pid}


def host_of(stage: Stage) -> int:
    protect(stage)
    stage.corral.wait_for_words(1, "guest list", "^web +running")
    stage.rig.run(1, "corral guest stop --force web; corral guest start web", 300)  # Its next start has no pause.
    (node,) = running_on(stage)
    return node


def restarts_elsewhere(stage: Stage, old: int, began: float) -> None:
    stage.expect_words(min(stage.nodes - {old}), "explain web", "may still run on")
    wait_for("the guest on another host", lambda: running_on(stage, *stage.nodes - {old}), 300, pause=1)
    stage.notes.append(f"the guest runs elsewhere after {time.time() - began:.0f} s")
    assert time.time() - began > 1.5 * stage.setup.isolation


def power_lost(stage: Stage) -> None:
    old = host_of(stage)
    stage.may_fail(old)
    stage.rig.power_off(old)
    restarts_elsewhere(stage, old, time.time())
    stage.rig.power_on(old)


def _isolate(stage: Stage, node: int) -> float:
    stage.rig.cut_paths(node)
    stage.rig.cut(node)
    return time.time()


def _heal(stage: Stage, node: int) -> None:
    """`lost=kill` ends the writers of that node when its mount fails."""
    stage.rig.heal()
    stage.corral.wait_served(node)
    stage.corral.wait_healthy()
    stage.writers.resume(node)


def isolated(stage: Stage) -> None:
    """GUEST-1: the host halts its guest, is not reset, and kills the guest when it is back."""
    old = host_of(stage)
    stage.may_fail(old)
    began = _isolate(stage, old)
    wait_for("the halt of the guest", lambda: not running_on(stage, old), 120, pause=1)
    stage.notes.append(f"its host has halted the guest after {time.time() - began:.0f} s")
    assert 55 < time.time() - began < 85
    assert not running_on(stage)
    restarts_elsewhere(stage, old, began)
    _heal(stage, old)
    assert not stage.rig.attempt(old, "pgrep qemu-system").output


def keeper_hangs(stage: Stage) -> None:
    """GUEST-6: softdog resets an isolated host whose keeper cannot halt its guest."""
    old = host_of(stage)
    stage.may_reset(old)
    before, began = stage.rig.resets(old), _isolate(stage, old)
    time.sleep(45)
    stage.rig.run(old, f"systemctl kill --kill-whom=main --signal=STOP {UNIT}")
    wait_for("the reset", lambda: stage.rig.resets(old) > before, 40)
    stage.notes.append(f"the host was reset after {time.time() - began:.0f} s")
    restarts_elsewhere(stage, old, began)
    stage.rig.heal()
    stage.rig.wait_booted(old)


def _heal_one_by_one(stage: Stage, last: int) -> None:
    """CMAN-25: the other hosts are a quorum, and wait for the last one."""
    first, began = stage.nodes - {last}, time.time()
    stage.rig.reconnect(*first)
    stage.expect_words(min(first), "health", f"wait for node {last} .*to return after the outage")
    time.sleep(max(0, began + 15 - time.time()))
    stage.heal()


def outages(stage: Stage) -> None:
    """GUEST-7: an outage of only the network, or of only the array, ends no guest."""
    host_of(stage)
    before = running_on(stage)
    stage.cut(*stage.nodes)
    time.sleep(100)
    _heal_one_by_one(stage, *before)
    stage.recover()
    stage.rig.freeze(TARGET)
    time.sleep(100)
    stage.rig.thaw(TARGET)
    stage.recover()
    assert running_on(stage) == before


def switch_reboots(stage: Stage) -> None:
    """GUEST-7: all hosts lose network and array, and the service is stopped meanwhile. The guest continues."""
    host_of(stage)
    before, began = running_on(stage), time.time()
    (node,) = before
    stage.rig.freeze(TARGET)
    stage.cut(*stage.nodes)
    wait_for("the halt of the guest", lambda: not running_on(stage), 90, pause=1)
    stage.rig.run(node, f"systemctl stop {UNIT}", 60)
    time.sleep(max(20, began + 120 - time.time()))
    stage.rig.thaw(TARGET)
    _heal_one_by_one(stage, node)
    wait_for("the same QEMU", lambda: running_on(stage) == before, 120, pause=1)
    wait_for("the end of the keeper", lambda: stage.rig.attempt(node, "pgrep --full 'guest serv[e]'").status, 60)
    stage.rig.run(node, "systemctl start corral-guests@lun1")


def paths_lost(stage: Stage) -> None:
    """The host stays a member, and reports the end of the guest without its mount."""
    old = host_of(stage)
    stage.may_fail(old)
    stage.rig.cut_paths(old)
    wait_for("the guest on another host", lambda: running_on(stage, *stage.nodes - {old}), 300, pause=1)
    assert not running_on(stage, old)
    _heal(stage, old)


def beside_a_host_without_paths(stage: Stage) -> None:
    """GFS-211: one host loses its paths while it reads the records, and its unprotected guest writes an image beside
    that of `web`. At random moments, `web` restarts on its own host, the third host makes a snapshot, and the list
    shows both guests."""
    rig, lun, home = stage.rig, mountpoint(1), host_of(stage)
    lost, third = sorted(stage.nodes - {home})
    mail = XML.replace("web", "mail")
    rig.run(lost, f'truncate -s 1M {lun}/mail.raw; echo "{mail}" | virsh define /dev/stdin; virsh start mail', 300)
    rig.run(third, f"mkdir -p {lun}/kept; echo 1 > {lun}/kept/a.raw; corral snapshot create {lun}/kept before", 300)
    stage.corral.wait_for_words(third, "guest list", "^mail +running")
    rig.run(lost, f"systemd-run --unit reader sh -c 'while sleep 0.2; do cat {lun}/.guests/*-* > /dev/null; done'")
    stage.may_fail(lost)
    rig.cut_paths(lost)
    began = time.time()
    rig.run(lost, f"systemd-run --collect dd if=/dev/zero of={lun}/mail.raw bs=4k count=1 oflag=direct conv=notrunc")

    def restart() -> None:
        before, killed = running_on(stage, home)[home], time.time()
        rig.run(home, f"kill -9 {before}")
        wait_for("the restart", lambda: running_on(stage, home).get(home, before) != before, 10, pause=0.2)
        stage.notes.append(f"the guest ran again {time.time() - killed:.1f} s after the kill")

    def snapshot() -> None:
        rig.run(third, f"corral snapshot create {lun}/kept during")

    def listing() -> None:
        stage.corral.wait_for_words(home, "guest list", "^mail +paused")
        stage.corral.wait_for_words(home, "guest list", "^web +running")

    steps = [(step, random.uniform(2, 20)) for step in (restart, snapshot, listing)]
    stage.notes += [f"{step.__name__} {moment:.1f} s after the cut" for step, moment in steps]

    def play(index: int) -> None:
        step, moment = steps[index]
        time.sleep(max(0, began + moment - time.time()))
        step()

    try:
        on_each(range(len(steps)), play)
        assert time.time() - began < stage.corral.timers.disk_timeout, "the steps may have waited for the mount's end"
    finally:
        rig.heal()
        rig.attempt(lost, "systemctl stop reader; systemctl reset-failed reader")
        stage.corral.wait_served(lost)
        rig.attempt(lost, "virsh destroy mail; virsh undefine mail")
    rig.run(third, f"for name in before during; do corral snapshot delete --yes {lun}/kept $name; done", 300)
    rig.run(third, f"rm -r {lun}/kept {lun}/mail.raw")


def restarts(stage: Stage) -> None:
    """The steps of an upgrade, and a crash of the keeper, neither end the guest nor reset its host."""
    node = host_of(stage)
    before = running_on(stage)
    stage.rig.run(node, "systemctl reload corrald; systemctl restart libvirtd", 300)
    stage.rig.run(node, f"systemctl stop {UNIT}", 120)
    stage.expect_words(node, "health", "GUEST_NOT_PROTECTED: .* is stopped on")
    time.sleep(20)
    stage.rig.run(node, "systemctl start corral-guests@lun1")
    stage.recover()
    stage.rig.run(node, f"systemctl kill --kill-whom=main --signal=KILL {UNIT}")
    time.sleep(30)
    assert running_on(stage) == before


def reboot(stage: Stage) -> None:
    """A host that shuts down migrates its guest through ssh, and `corral node resume` brings that back."""
    old = host_of(stage)
    stage.may_reset(old)
    before = stage.rig.resets(old)
    stage.rig.run(old, "systemd-run --on-active=1 systemctl reboot")
    wait_for("the guest on another host", lambda: running_on(stage, *stage.nodes - {old}), 300, pause=1)
    wait_for("the reboot", lambda: stage.rig.resets(old) > before, 300)
    stage.rig.wait_booted(old)
    stage.recover()
    assert "was shut down" not in stage.rig.attempt(old, "corral guest list --json").output
    assert "the guest web is back" in stage.rig.run(old, f"corral node resume {old} 2>&1", 300)
    assert stage.rig.run(old, "virsh domstate --reason web").strip() == "running (migrated)"


def own_network(stage: Stage) -> None:
    """Health names a way that does not work. A migration then uses another network, without ssh and with a limit."""
    rig, old = stage.rig, host_of(stage)
    new = min(stage.nodes - {old})

    def serve(node: int, options: str) -> None:
        script = f"""
            cd /run/systemd/system; mkdir -p corral-guests@.service.d
            printf '%s\\n' '[Service]' 'Environment="OPTIONS={options}"' > corral-guests@.service.d/options.conf
            systemctl daemon-reload; systemctl restart {UNIT}
        """
        rig.run(node, script, 300)

    serve(old, "--migration-unencrypted --migration-bandwidth 3M")
    serve(new, f"--uri qemu+ssh://{address(new, CONTROL)}:2222/system")
    stage.expect_words(old, "health", "GUEST_CANNOT_MIGRATE: guests would fail to migrate from .* Connection refused")
    serve(new, f"--migration-address {address(new, CONTROL)}")
    stage.recover()
    rig.run(old, "virt-admin daemon-log-filters '2:qemu.qemu_monitor 1:qemu.qemu_migration'")
    rig.run(old, f"virt-admin daemon-log-outputs 1:file:/tmp/libvirt.log; corral guest migrate web {new}", 300)
    logged = rig.run(old, "grep -E 'max-bandwidth|PerformNative' /tmp/libvirt.log")
    assert f'"max-bandwidth":{3 << 20}' in logged, logged
    assert f"uri=tcp://{address(new, CONTROL)}:" in logged, logged
    for node in (old, new):
        serve(node, "")


def upgraded(stage: Stage) -> None:
    """The guest and the writers outlast `corral upgrade` and a return. The guest migrates between services of both
    versions, and is still protected."""
    rig = stage.rig
    protect(stage)
    stage.recover()
    before = running_on(stage)
    upgrade = ["upgrade", str(builds.debian())] if stage.corral.setup.packaged else ["upgrade"]
    assert stage.corral.operate(*upgrade).count("the service corral-guests has restarted") == 2
    stage.recover()
    assert "the service corral-guests has restarted" in stage.corral.operate("upgrade", "--back", "--ssh=n2")
    assert "corral 0.5.0" in rig.run(2, "corral --version")
    stage.recover()
    assert running_on(stage) == before
    rig.run(1, "corral guest migrate web 2; corral guest migrate web 1", 600)
    assert re.search("n1: it runs .* already", stage.corral.operate(*upgrade))
    stage.recover()
    stage.may_fail(1)
    rig.power_off(1)
    restarts_elsewhere(stage, 1, time.time())
    rig.power_on(1)
