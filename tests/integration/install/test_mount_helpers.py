"""The helpers of mount(8) and umount(8) and the resource agent, with bind mounts, their options, and killed programs.

Each test is a shell script in a mount namespace of its own, whose /usr/sbin has only corral's helpers."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from corral.deploy.adapters import probe
from corral.localcluster.cluster import LocalCluster
from corral.mount import processes
from tests.integration.commands import Local, command

pytestmark = [pytest.mark.slow, pytest.mark.root]

BEGIN = """
mount --bind "$HELPERS" /usr/sbin
mkdir -p /run/mount && mount -t tmpfs none /run/mount
mkdir mnt bound
set -ex
returns() { expected=$1 status=0; shift; "$@" || status=$?; [ $status = $expected ]; }
is_mounted() { grep -q " $PWD/$1 " /proc/self/mountinfo; }
has_ended() { ! grep -qs "State:.[^ZX]" "/proc/$1/status"; }
server() { cut -d ' ' -f 1 "$STATE/mount$(echo "$PWD" | tr / -)-mnt.pid"; }
attach() { mount -t corral -o "socket=$SOCKET" "$@" "$DISK" "$PWD/mnt"; }
agent=$HELPERS/corral/mount
export OCF_RESKEY_device=$DISK OCF_RESKEY_directory=$PWD/mnt OCF_RESKEY_options=socket=$SOCKET OCF_RESKEY_unit=
"""

Run = Callable[[str], str]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Local]:
    """Three nodes, so that one can be without a quorum."""
    made = Local(tmp_path_factory.mktemp("helpers") / "c")
    try:
        command("up", "--detect=3", made.dir)
        command("gfs", "mkfs", str(made.layout.disk), "--table=local:home", "--size=128M", "--journals=4")
        yield made
    finally:
        LocalCluster(made.layout, made.layout.load(), lambda _: None).abandon()


@pytest.fixture(scope="module")
def helpers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("sbin")
    command("install-mount-helper", f"--directory={directory}", f"--resource-agents={directory}")
    return directory


@pytest.fixture
def run(cluster: Local, helpers: Path, tmp_path: Path) -> Iterator[Run]:
    """Runs a script that must succeed, and returns its output. A mount that it leaves is ended."""
    state = cluster.layout.node(1).state
    names = {"HELPERS": helpers, "DISK": cluster.layout.disk, "SOCKET": cluster.socket(1), "STATE": state}
    names |= {"PYTHON": sys.executable, "PROBE": probe.__file__}

    def run_script(script: str) -> str:
        with (tmp_path / "output").open("w+") as output:  # not a pipe, which a remaining process would keep open
            done = subprocess.run(
                ["timeout", "-s", "KILL", "--foreground", "240", "unshare", "--mount", "sh", "-c", BEGIN + script],
                cwd=tmp_path, stdout=output, stderr=output, check=False,
                env=os.environ | {name: str(value) for name, value in names.items()},
            )  # fmt: skip
            output.seek(0)
            text = output.read()
        assert done.returncode == 0, text
        return text

    yield run_script
    processes.end(filter(None, map(processes.read_pid_file, state.glob("mount*.pid"))))


@pytest.fixture(scope="module")
def without_quorum(cluster: Local) -> None:
    """Stops nodes 2 and 3 for the last two tests. If they were paused, one could be fenced and start again before the
    other is paused."""
    for node in "23":
        command("node", "stop", node, cluster.dir)


def test_only_the_last_unmount_of_a_filesystem_waits_for_its_end(run: Run, tmp_path: Path) -> None:
    output = run("""
        attach
        mkdir -p mnt/data; touch mnt/file file
        mount --bind mnt/file file; umount "$PWD/file"
        mount --bind mnt/data bound; umount bound
        mount --bind mnt/data bound; umount "$PWD/mnt"
        echo words > bound/last
        umount bound
        has_ended "$(server)"
    """)
    assert f"the filesystem stays mounted on {tmp_path}/bound" in output


def test_the_signals_of_a_shutdown_lose_no_closed_file(run: Run) -> None:
    """HOST-2: systemd sends SIGHUP directly after SIGTERM, to the mount and to its guardian."""
    run("""
        attach
        pid=$(server); both="$pid $(cat /proc/$pid/task/*/children)"
        exec 3> mnt/open; head -c 8M /dev/zero > mnt/closed
        for signal in TERM HUP TERM; do kill -$signal $both || true; done
        until has_ended "$pid"; do sleep 0.1; done
        returns 1 is_mounted mnt
        exec 3>&-
        attach
        [ "$(stat -c %s mnt/closed)" = 8388608 ]
        rm mnt/closed mnt/open; umount mnt
    """)


def test_umount_does_not_wait_for_a_file_of_a_detached_bind_mount(run: Run) -> None:
    output = run("""
        attach
        mount --bind mnt bound; exec 3> bound/open; umount -l bound
        umount mnt
        echo words >&3
    """)
    assert "it stays in use by files that were open" in output


def test_umount_remounts_read_only_or_forces_a_mount_that_is_in_use(run: Run) -> None:
    output = run("""
        attach -o noexec
        echo words > mnt/file; exec 3>> mnt/file
        returns 1 umount -r mnt
        mount --bind mnt bound
        returns 1 umount -f mnt
        umount bound
        echo more >&3
        umount -f mnt
        returns 1 is_mounted mnt
        has_ended "$(server)"
        exec 3>&-
        attach -o noexec
        [ "$(echo $(cat mnt/file))" = "words more" ]
        exec 3< mnt/file
        umount -r mnt
        grep " $PWD/mnt ro,.*noexec" /proc/self/mountinfo
        exec 3<&-
        /usr/sbin/umount.fuse.corral "$DISK" -v
        returns 1 is_mounted mnt
    """)
    for sentence in ("cannot be remounted read-only", "-f is refused", "was remounted read-only", "img is unmounted"):
        assert sentence in output


def test_the_other_options_of_the_helpers_work_or_are_refused(run: Run) -> None:
    output = run("""
        attach -fv
        returns 1 is_mounted mnt
        returns 1 attach -o unknown
        attach -ns -o unknown
        [ ! -s /run/mount/utab ]
        mkfifo ready
        unshare --mount sh -c 'echo > ready; exec sleep 200' & other=$!
        trap 'kill $other' EXIT
        read -r _ < ready
        returns 1 umount -N $other -l "$PWD/mnt"
        is_mounted mnt
        returns 1 mount -N $other -t corral -o "socket=$SOCKET" "$DISK" "$PWD/bound"
        returns 1 is_mounted bound
        returns 1 /usr/sbin/umount.fuse.corral mnt -t fuse.other
        /usr/sbin/umount.fuse.corral mnt -ln -N $$ -t fuse.corral
        returns 1 is_mounted mnt
    """)
    assert "not mounting" in output
    assert output.count("-N is not supported") == 2


def test_a_mount_whose_process_was_killed_is_noticed_and_replaced(run: Run) -> None:
    """The kernel has the attributes of the mountpoint in its cache."""
    run("""
        is_dead() { "$PYTHON" "$PROBE" examine /nonexistent "" "$PWD/mnt" | grep -q '"dead": true'; }
        crash() { stat mnt; pid=$(server); kill -KILL "$pid"; until has_ended "$pid"; do sleep 0.1; done; }
        "$agent" start
        returns 1 is_dead
        crash
        returns 1 "$agent" monitor
        "$agent" start
        ls mnt
        crash
        is_dead
        attach
        ls mnt
        "$agent" stop
        OCF_RESKEY_directory=mnt returns 6 "$agent" start
    """)


# The successors of a mount that is started after this wait while the file "stall" exists.
STALLING = """
    echo "import os, sys, time" > sitecustomize.py
    echo "while 'corral.mount.successor' in sys.orig_argv and os.path.exists('$PWD/stall'):" >> sitecustomize.py
    echo "    open('$PWD/stalled', 'w'); time.sleep(0.1)" >> sitecustomize.py
    export PYTHONPATH=$PWD
    touch stall
    restart() { "$PYTHON" -m corral.cli.main --socket "$SOCKET" node restart "$@"; }
    wait_stalled() { until [ -e stalled ]; do sleep 0.1; done; }
"""


def test_the_agent_reports_a_mount_as_running_during_a_restart_of_corrald(run: Run) -> None:
    run(f"""{STALLING}
        "$agent" start
        mkfifo words
        cat words > mnt/open & user=$!  # This shell keeps no file there, because each child would wait to close it.
        until [ -e mnt/open ]; do sleep 0.1; done
        restart & restarting=$!
        wait_stalled
        timeout 20 "$agent" monitor
        rm stall
        wait $restarting
        "$agent" monitor
        echo kept > words
        wait $user
        [ "$(cat mnt/open)" = kept ]
        "$agent" stop
        returns 7 "$agent" monitor
    """)


@pytest.mark.parametrize("user", ["", "(cd mnt; touch $OLDPWD/inside; exec sleep 600) & user=$!"], ids=["idle", "busy"])
def test_the_agent_stops_a_mount_that_waits_for_its_next_process(run: Run, user: str) -> None:
    """The stop must not need the end of the grace time."""
    run(f"""{STALLING}
        OCF_RESKEY_options=$OCF_RESKEY_options,grace=600 "$agent" start
        user=; {user}
        while [ -n "$user" ] && [ ! -e inside ]; do sleep 0.1; done
        restart --timeout=5 & restarting=$!
        wait_stalled
        returns 1 wait $restarting
        successor=$(pgrep --full "corral.mount.successor $PWD/mnt") guardian=$(pgrep --full "mount.guardian $PWD/mnt")
        timeout 100 "$agent" stop
        returns 7 "$agent" monitor
        until has_ended "$successor" && has_ended "$guardian"; do sleep 0.1; done
        [ -z "$user" ] || kill "$user" || true
    """)


def test_a_start_that_is_killed_never_mounts(run: Run, without_quorum: None) -> None:
    """Pacemaker kills the process group of the agent; other callers kill only the program that they have started."""
    run("""
        killed() {
            group=$1; shift
            : > waits; setsid "$@" 2> waits & start=$!
            until grep -q "the mount waits for" waits; do sleep 0.1; done
            pid=$(server)
            kill -KILL "$group$start"
            until has_ended "$pid"; do sleep 0.1; done
        }
        killed - "$agent" start
        killed "" "$agent" start
        killed "" mount -t corral -o "socket=$SOCKET" "$DISK" "$PWD/mnt"
        killed "" "$PYTHON" -m corral.cli.main --socket "$SOCKET" gfs mount "$DISK" mnt
        returns 7 "$agent" monitor
    """)


def test_a_start_that_is_evicted_is_repeated(run: Run, cluster: Local, without_quorum: None) -> None:
    """corrald evicts a process by SIGKILL. The mounts wait for a quorum here, so that they are still starting."""
    run(f"""
        says() {{ until grep -q "$1" waits; do if has_ended $start; then grep "$1" waits; fi; sleep 0.1; done; }}
        trap 'cat waits' EXIT
        evict() {{
            : > waits; attach "$@" 2> waits & start=$!
            says "the mount waits for"
            kill -KILL "$(server)"
        }}
        evict -o noautoremount
        if wait $start; then exit 1; fi
        grep "is not mounted: its process .* was killed" waits
        evict
        says "starts again"
        "$PYTHON" -m corral.cli.main up "{cluster.dir}"
        wait $start
        touch mnt/file
        umount "$PWD/mnt"
    """)
