"""One of the datastores has no LUN, also while the hosts boot. Their guests have only their firmware."""

import time

from corral.guests import LOST_LUN
from tests.san.stage import Stage
from tests.support.san import shape as names
from tests.support.san.disks import IQN
from tests.support.san.rig import wait_for
from tests.support.san.shape import TARGET
from tests.support.san.writers import mountpoint

XML = """\
<domain type='qemu'><name>guest{lun}</name><memory unit='MiB'>32</memory><os><type arch='x86_64'>hvm</type></os>
<devices><disk type='file'><driver type='raw' cache='none'/><source file='{image}'/><target dev='hda'/></disk>
<memballoon model='none'/><controller type='usb' model='none'/></devices></domain>"""
# As the unit of libvirt does, it ends the guests at a shutdown. It first notes which datastores are still there.
LIBVIRT_GUESTS = """\
[Unit]
After=libvirtd.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=sh -c "sleep 5; grep -o /srv/lun. /proc/mounts > /rig/1/at-stop; virsh destroy guest1; virsh destroy guest2"
"""


def pid_of(stage: Stage, lun: int) -> str:
    return stage.rig.attempt(1, f"pgrep --full '^/usr/bin/qemu-system-x86_64 -name guest=guest{lun},'").output.strip()


def start_guest(stage: Stage, lun: int) -> None:
    """Starts a guest with autostart on the first host, unless an earlier scenario has left it running."""
    if not pid_of(stage, lun):
        image = f"{mountpoint(lun)}/guest.raw"
        script = f"""
            truncate -s 1M {image}
            virsh domuuid guest{lun} || echo "{XML.format(lun=lun, image=image)}" | virsh define /dev/stdin
            virsh autostart guest{lun}
            virsh start guest{lun}
            echo '{LIBVIRT_GUESTS}' > /etc/systemd/system/libvirt-guests.service
            systemctl add-wants multi-user.target libvirt-guests
            systemctl start libvirt-guests
        """
        stage.rig.run(1, script, 300)


def unmap(stage: Stage, lun: int) -> None:
    """Takes a LUN from the hosts. From then on, the boot of a host waits only for the first LUN."""
    group = f"/sys/kernel/config/target/iscsi/{IQN}:lun{lun}/tpgt_1"
    for node in stage.nodes:
        stage.rig.run(TARGET, f"map={group}/acls/{IQN}:{names.host_name(node)}/lun_0; rm $map/lun; rmdir $map")
    stage.rig.run_on_nodes(f"echo DEVICES={stage.rig.shape.device(1)} >> /etc/rig/settings; sync /etc/rig/settings")


def map_again(stage: Stage) -> None:
    """The array must restart for this. After the unmapping of a host with two paths, LIO can keep a freed registration
    as the holder of the reservation, and then reports a reservation of the type 0."""
    stage.array.restart(keep_keys=True)
    stage.writers.wait_working()
    stage.rig.run_on_nodes("while grep -qv LOGGED_IN /sys/class/iscsi_session/*/state; do sleep 1; done")
    stage.rig.run_on_nodes("iscsiadm --mode session --rescan")


def reboot(stage: Stage, *nodes: int) -> None:
    rig, began = stage.rig, time.time()
    stage.may_reset(*nodes)
    before = {node: rig.resets(node) for node in nodes}
    for node in nodes:
        rig.run(node, "(sleep 2; systemctl reboot) &")
    wait_for("the reboot", lambda: all(rig.resets(node) > before[node] for node in nodes), 600)
    stage.notes.append(f"the shutdown has taken {time.time() - began:.0f} s")
    rig.wait_booted(*nodes)


def boot_without_the_second_lun(stage: Stage) -> None:
    unmap(stage, 2)
    reboot(stage, *stage.nodes)
    began = time.time()
    wait_for("the guest of the first datastore", lambda: pid_of(stage, 1), 400, pause=3)
    stage.notes.append(f"the guest has started {time.time() - began:.0f} s after the boot")
    stage.writers.wait_working()
    stage.expect_words(1, "health", "lun2")
    assert f"the guests wait for {mountpoint(2)}," in stage.rig.journal(1)
    assert "not permitted" in stage.rig.attempt(1, f"mkdir {mountpoint(2)}/images 2>&1").output


def comes_late(stage: Stage) -> None:
    """The LUN returns. Its guest starts then, and stops before the unmount at the next shutdown."""
    stage.corral.add_datastore(2)
    for lun in (1, 2):
        start_guest(stage, lun)
    boot_without_the_second_lun(stage)
    assert not pid_of(stage, 2)
    map_again(stage)
    wait_for("the guest of the late datastore", lambda: pid_of(stage, 2), 300, pause=3)
    reboot(stage, 1)
    assert sorted((stage.rig.directory / "1/at-stop").read_text().split()) == [mountpoint(1), mountpoint(2)]
    wait_for("both guests", lambda: pid_of(stage, 1) and pid_of(stage, 2), 400, pause=3)
    stage.rig.run(1, "virsh destroy guest1; virsh destroy guest2; virsh undefine guest2", 300)


def is_repaired(stage: Stage) -> None:
    """GFS-148: the hosts boot after a repair, and its undo is still possible."""
    rig, corral, device = stage.rig, stage.corral, stage.rig.shape.device(2)

    def repair(undo: str) -> None:
        done = rig.attempt(1, f"corral gfs fsck --repair --undo {undo} {device} 2>&1")
        assert " 0 left" in done.output, done.output

    if rig.attempt(1, f"mountpoint {mountpoint(2)}").status:
        corral.add_datastore(2)
    rig.run(1, f"echo hello > {mountpoint(2)}/greeting")
    rig.run_on_nodes(f"umount {mountpoint(2)}")
    rig.run(TARGET, "dd if=/dev/zero of=/dev/mapper/store2 bs=4096 seek=16 count=1 oflag=direct")
    repair("/var/tmp/first.undo")
    reboot(stage, *stage.nodes)
    stage.writers.wait_working()
    stage.expect_words(1, "health", "corral datastore start lun2")
    assert rig.run_on_nodes(f"grep {mountpoint(2)} /proc/mounts || true") == [""] * len(stage.nodes)
    corral.operate("datastore", "stop", "lun2")
    rig.run(1, f"corral gfs undo-repair {device} /var/tmp/first.undo")
    repair("/var/tmp/second.undo")
    corral.operate("datastore", "start", "lun2")
    assert rig.run(2, f"cat {mountpoint(2)}/greeting") == "hello\n"


def require_compiled(stage: Stage) -> None:
    for version in stage.rig.run_on_nodes("corral --version"):
        assert "compiled engines" in version


def is_replaced(stage: Stage) -> None:
    """The LUN stays away. Another one replaces it, and an upgrade follows under the running guest."""
    rig, corral = stage.rig, stage.corral
    require_compiled(stage)
    start_guest(stage, 1)
    corral.add_datastore(2)
    boot_without_the_second_lun(stage)
    guest = pid_of(stage, 1)
    corral.add_datastore(3)
    corral.operate("datastore", "remove", "lun2", "--yes")
    rig.run_on_nodes(f"rmdir {mountpoint(2)}; mountpoint {mountpoint(3)}")
    corral.wait_healthy()
    assert "2 nodes upgraded" in corral.operate("upgrade")
    require_compiled(stage)
    assert (pid_of(stage, 1), rig.run(1, "virsh domstate guest1; virsh destroy guest1").split()[0]) == (
        guest,
        "running",
    )


def loses_the_records(stage: Stage) -> None:
    """The steps of docs/recover/troubleshooting.md, while multipath queues a write of a guest. The records have moved
    to that LUN, and return to their former datastore. The guest of that datastore keeps its QEMU."""
    rig, corral = stage.rig, stage.corral
    corral.add_datastore(3)
    for lun in (1, 3):
        start_guest(stage, lun)
        rig.run(1, f"corral guest protect guest{lun}")
    rig.run(1, "corral datastore drain lun1 --records-only --to lun3")
    guest = pid_of(stage, 1)
    for node in stage.nodes:
        stage.array.hide(3, node)
    rig.run(1, """virsh qemu-monitor-command guest3 --hmp 'qemu-io -d /machine/peripheral/ide0-0-0 "aio_write 0 4k"'""")
    stage.expect_words(1, "health", r"DISK_SILENT \(node 1, 2\)")
    refusal = corral.attempt("datastore", "remove", "lun3", "--force", "--yes").stderr
    assert LOST_LUN in refusal.splitlines()[-1], refusal
    assert "remove" in rig.attempt(1, "corral datastore drain lun3 --lost --to lun1 2>&1").output
    rig.run_on_nodes("multipathd disablequeueing map lun3")
    stage.expect_words(1, "health", r"MOUNT_WITHDRAWN \(node 1, 2\)")
    wait_for("the end of the guest of that LUN", lambda: not pid_of(stage, 3))
    corral.operate("datastore", "remove", "lun3", "--force", "--yes")
    rig.run(1, "corral datastore drain lun3 --lost --to lun1; corral guest protect guest1")
    corral.wait_healthy()
    assert pid_of(stage, 1) == guest
    rig.run(1, f"kill -KILL {guest}")
    wait_for("the restart of the guest", lambda: pid_of(stage, 1) not in ("", guest), pause=3)
    rig.run(1, "corral guest stop --force guest1; corral guest unprotect guest1")
