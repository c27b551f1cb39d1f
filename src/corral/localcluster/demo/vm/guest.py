"""The program of the guest, its initramfs, and the check of its reports.

The guest takes one command in each line of its second serial port, and reports there:

    (after its boot)    ready
    write [PAUSE [N]]   flushed N       for each block from N or 0 on, when it is written and flushed
    stop                stopped         when it has ended its writes
    read COUNT          read N MD5      for each block below COUNT
    discard             discarded
    off                 (it switches itself off)
    (after an error)    failed WHAT

PAUSE is the time between two blocks in tenths of a second, by default 1. With a second disk, the odd blocks lie there.

With `address=IP` on the command line of its kernel, it announces that address by ARP every second. Each boot has
another MAC address for that.
"""

import hashlib
import stat
from pathlib import Path
from typing import Final, final

from corral.localcluster.demo.checks import Failed
from corral.localcluster.demo.vm.parts import Parts, read_module

BLOCK_SIZE: Final = 256 << 10
BLOCKS: Final = 8192  # of the guest's disk; with its pauses the guest needs more than 13 minutes to fill it
LINE_SIZE: Final = 512
# The last four options halve the time of an emulated boot. The guest runs only the program below.
KERNEL_OPTIONS: Final = "quiet panic=-1 no_timer_check acpi=noirq cryptomgr.notests mitigations=off nokaslr"

INIT: Final = f"""#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/bin
mount -t devtmpfs dev /dev
exec < /dev/ttyS1 3> /dev/ttyS1
stty raw -echo
say() {{ echo "$*" >&3; }}
fail() {{ say "failed $*"; sleep 86400; }}
for module in /modules/*; do
    [ ! -e "$module" ] || insmod "$module" || fail "to load $module"
done
while [ ! -b /dev/vda ]; do usleep 100000; done
if [ -n "$address" ]; then
    # A read of /dev/urandom would first compute entropy for a second.
    mount -t proc proc /proc
    read -r id < /proc/sys/kernel/random/boot_id
    ip link set eth0 address "02:${{id:0:2}}:${{id:2:2}}:${{id:4:2}}:${{id:6:2}}:${{id:9:2}}" up ||
        fail "to set up its network"
    ip address add "$address" dev eth0
    arping -q -U -I eth0 "$address" &
fi
disk() {{ [ $((n % 2)) = 1 ] && [ -b /dev/vdb ] && disk=/dev/vdb || disk=/dev/vda; }}
say ready
while read -r command count first; do
    n=${{first:-0}}
    case $command in
    write)
        until [ -e /stop ]; do
            [ $n -lt {BLOCKS} ] || fail "to go on, because its disk is full"
            disk
            yes "$(printf '%-{LINE_SIZE - 1}s' "block $n")" |
                dd of=$disk bs={BLOCK_SIZE} seek=$n count=1 iflag=fullblock conv=notrunc,fsync status=none ||
                fail "to write block $n"
            say "flushed $n"
            n=$((n + 1))
            usleep $((${{count:-1}} * 100000))
        done &
        writer=$!;;
    stop)
        [ -z "$writer" ] || {{ touch /stop; wait $writer; rm /stop; writer=; }}
        say stopped;;
    read)
        while [ $n -lt "$count" ]; do
            disk
            say "read $n $(dd if=$disk bs={BLOCK_SIZE} skip=$n count=1 status=none | md5sum)"
            n=$((n + 1))
        done;;
    discard)
        for disk in /dev/vd?; do blkdiscard $disk && sync $disk || fail "to discard its disk"; done
        say discarded;;
    off)
        poweroff -f;;
    esac
done
"""


def block(number: int) -> bytes:
    """Returns what the guest writes into that block. Every sector has the number."""
    line = f"block {number}".ljust(LINE_SIZE - 1) + "\n"
    return line.encode() * (BLOCK_SIZE // LINE_SIZE)


def initramfs(parts: Parts) -> bytes:
    """Returns an archive in the format "newc" of cpio."""
    entries = [(name, stat.S_IFDIR, b"") for name in ("bin", "dev", "modules", "proc")]
    entries += [("init", stat.S_IFREG, INIT.encode()), ("bin/busybox", stat.S_IFREG, parts.busybox.read_bytes())]
    for place, path in enumerate(parts.modules):
        entries.append((f"modules/{place}-{path.name.removesuffix('.xz')}", stat.S_IFREG, read_module(path)))
    archive = bytearray()
    for inode, (name, kind, content) in enumerate([*entries, ("TRAILER!!!", 0, b"")], 1):
        # inode, mode, user, group, links, time, size, two device numbers in two halves, size of the name, checksum
        fields = (inode, kind | 0o755, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name) + 1, 0)
        for piece in (f"070701{''.join(f'{field:08x}' for field in fields)}{name}\0".encode(), content):
            archive += piece + bytes(-len(piece) % 4)
    return bytes(archive)


@final
class Reports:
    """The reports of one boot of the guest. The QEMU of each node on which it runs appends them to the same file."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path

    def of(self, kind: str) -> list[list[str]]:
        """Returns the further words of each complete line of that kind."""
        lines = self.path.read_text(errors="replace").split("\n")[:-1]
        return [words[1:] for words in map(str.split, lines) if words[:1] == [kind]]

    def flushed(self) -> int:
        """Returns the number of blocks that the guest has flushed. It writes them in order."""
        return max((int(words[0]) + 1 for words in self.of("flushed")), default=0)

    def check(self, flushed: int) -> None:
        """Raises Failed unless the guest has read the right content from each of the first `flushed` blocks."""
        found = {int(words[0]): words[1] for words in self.of("read")}
        wrong = [n for n in range(flushed) if found.get(n) != hashlib.md5(block(n), usedforsecurity=False).hexdigest()]
        if wrong:
            raise Failed(f"{len(wrong)} of the {flushed} blocks that the guest had flushed are wrong, first {wrong[0]}")
