"""The headers of qcow2 images, compared with what qemu-img makes and reads."""

import shutil
import subprocess

import pytest

from corral import ClusterError
from corral.snapshots import qcow2
from tests.support.guests.files import extension, image, with_header

pytestmark = pytest.mark.skipif(not shutil.which("qemu-img"), reason="needs qemu-img")

SECRET = "--object", "secret,id=key,data=open"
LUKS = "encrypt.format=luks,encrypt.key-secret=key,encrypt.iter-time=1"
KINDS = (
    "compat=0.10", "compression_type=zstd,lazy_refcounts=on", "extended_l2=on", "cluster_size=512,refcount_bits=8",
    "cluster_size=2M",
)  # fmt: skip
RAW = extension(qcow2.BACKING_FORMAT, b"raw")


def run(*words):
    done = subprocess.run([*map(str, words)], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("options", KINDS)
def test_qemu_is_content_with_each_change_of_a_header(tmp_path, options):
    (base := tmp_path / "base").write_bytes(b"base" * (1 << 18))
    top, model = tmp_path / "top", tmp_path / "model"
    run("qemu-img", "create", "-qfqcow2", f"-o{options}", "-b", base, "-Fraw", top)
    run("qemu-io", "-c", f"write -c -P 1 0 {'1M' if '2M' in options else '64k'}", top)
    run("qemu-img", "snapshot", "-c", "monday", top)
    for name in ("first", "second") if "0.10" not in options else ():
        run("qemu-img", "bitmap", "--add", top, name)
    run("qemu-io", "-c", "write -P 2 68k 4k", top)
    shutil.copy(top, model)
    for name in ("./" * (150 if "512" in options else 500) + "base", "base"):
        with top.open("r+b", 0) as file:
            qcow2.set_backing_file(file.fileno(), name)
        qcow2.drop_bitmaps(str(top))
        run("qemu-img", "check", top)
        run("qemu-img", "compare", model, top)
        facts = qcow2.facts(str(top))
        assert (facts["backing-filename"], qcow2.backing_name(str(top)), qcow2.backing_format(str(top))) == (
            name, name, "raw",
        )  # fmt: skip
        assert ("bitmaps" in facts["format-specific"]["data"], len(facts["snapshots"])) == (False, 1)
    with top.open("r+b", 0) as file, pytest.raises(ClusterError, match="no room"):
        qcow2.set_backing_file(file.fileno(), "x" * (400 if "512" in options else 1024))


@pytest.mark.slow
def test_an_encrypted_image_needs_no_key(tmp_path):
    top, base = tmp_path / "top", image(tmp_path / "base")
    create = "qemu-img", "create", *SECRET, "-qfqcow2", f"-o{LUKS}", "-u", "-b/gone", "-Fqcow2", top, "64k"
    # QEMU measures the speed of its hash, and gives up if the clock has not moved.
    assert any(not subprocess.run(create, capture_output=True).returncode for _ in range(50))
    with top.open("r+b", 0) as file:
        qcow2.set_backing_file(file.fileno(), str(base))
    opened = *SECRET, "--image-opts", f"driver=qcow2,file.filename={top},encrypt.key-secret=key"
    run("qemu-img", "check", *opened)
    run("qemu-img", "bitmap", "--add", *opened, "first")
    run("qemu-img", "snapshot", "-c", "monday", *opened)
    qcow2.drop_bitmaps(str(top))
    assert "bitmaps" not in qcow2.facts(str(top))["format-specific"]["data"]
    subprocess.run(["qemu-img", "check", "-r", "leaks", *opened], capture_output=True, check=True)
    facts = qcow2.facts(str(top))
    assert (len(facts["snapshots"]), facts["backing-filename"], facts["backing-filename-format"]) == (
        1,
        str(base),
        "qcow2",
    )


@pytest.mark.parametrize(
    ("extensions", "name"),
    [
        (extension(qcow2.BACKING_FORMAT, b"raw\0"), b"base"),
        (extension(1, bytes(5000)) + RAW, b"base"),
        (RAW, b"base\0ment"),
    ],
    ids=["a format with a zero", "a late format", "a name with a zero"],
)
def test_an_unusual_header_is_read_as_qemu_reads_it(tmp_path, extensions, name):
    """Otherwise a snapshot could follow the header that a guest has written into a raw backing file."""
    top = str(with_header(tmp_path / "top", extensions, name))
    facts = qcow2.facts(top)
    assert (qcow2.backing_name(top), qcow2.declared_format(top)) == (facts["backing-filename"], "raw")
    assert facts["backing-filename-format"] == "raw"
