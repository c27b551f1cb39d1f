"""Certificate files that change under a running process: WORLD-12, WORLD-13 and WORLD-14."""

import os
from itertools import count
from pathlib import Path

import pytest
import uvloop

from corral.base.errors import ClusterError, ConfigurationError
from corral.config.schema import CertificatesTable
from corral.corrald import certificates as keeper
from corral.deploy import authority
from corral.real.atomic import write_file
from corral.real.net import network
from corral.real.pki.certificate import load_certificate
from corral.real.pki.identity import Contexts
from corral.real.pki.keyrequest import key_bytes, new_key
from corral.real.pki.trust import CertificateFiles, Trust
from tests.support.plants.beside import caught_by
from tests.support.real.worlds import Acceptor, Bench, Recorder


@pytest.fixture
def pki(tmp_path, monkeypatch):
    monkeypatch.setattr(network, "REVIEW_SECONDS", 0.01)
    authority.create_authority(tmp_path, "home")
    for node in (1, 2):
        authority.create_node(tmp_path, node)
    return tmp_path


def pair(signer, node, not_before=0):
    key = new_key()
    return signer.sign(node, key.public_key(), not_before=not_before), key_bytes(key)


def serial(pki):
    return load_certificate(pki, 1).contexts.own["serialNumber"]


def withdraw_and_replace(pki, listener, trust, signer, not_before=0):
    """Node 1 distrusts the certificate of node 2, which then gets a new one. No process starts again."""

    async def story():
        bench = Bench(pki)
        worlds = {node: bench.world(identity=load_certificate(pki, node)) for node in (1, 2)}
        caller, handler = worlds[3 - listener].network, Recorder()
        try:
            address = (await worlds[listener].network.listen("127.0.0.1:0", Acceptor())).address
            await caller.connect(address, listener, handler)
            keeper.store_trust(CertificateFiles(pki, 2), Trust(1, (authority.read_authority(pki).der, signer.der)))
            write_file(
                CertificateFiles(pki, 1).trust,
                Trust(1, (authority.read_authority(pki).der, signer.der)).encoded(),
                0o644,
            )
            keeper.replace_pair(CertificateFiles(pki, 1), *pair(signer, 1), [])
            write_file(CertificateFiles(pki, 1).trust, trust.encoded(), 0o644)
            with pytest.raises(ConnectionAbortedError):
                await caller.connect(address, listener, Recorder())
            await handler.wait_broken()
            keeper.replace_pair(CertificateFiles(pki, 2), *pair(signer, 2, not_before), [])
            await caller.connect(address, listener, Recorder())
            assert not bench.bugs
        finally:
            for world in worlds.values():
                await world.close()

    uvloop.run(story())


def test_a_revoked_caller_loses_its_connections(pki):
    old, new, before = authority.read_authority(pki), authority.new_authority("home"), authority.usual_beginning() + 9
    withdraw_and_replace(pki, 1, Trust(2, (old.der, new.der), {2: before}), new, before)


def test_a_revoked_listener_loses_its_connections(pki):
    old, new, before = authority.read_authority(pki), authority.new_authority("home"), authority.usual_beginning() + 9
    withdraw_and_replace(pki, 2, Trust(2, (old.der, new.der), {2: before}), new, before)


@pytest.mark.parametrize("listener", [1, 2])
def test_the_connections_of_a_dropped_authority_end(pki, listener):
    new = authority.new_authority("home")
    withdraw_and_replace(pki, listener, Trust(2, (new.der,)), new)


@caught_by("WORLD-12", test_a_revoked_caller_loses_its_connections)
def test_plant_revocations_are_ignored(monkeypatch):
    monkeypatch.setattr(Contexts, "refusal", lambda *_: "")


class Crash(BaseException):
    pass


def test_a_node_has_a_complete_pair_after_a_crash_at_each_step(pki):
    files, signer, rename = CertificateFiles(pki, 1), authority.read_authority(pki), Path.rename
    for first in range(4):
        for second in range(5):  # The next replacement finds the remains, and may crash too.
            for step in (first, second):
                steps = count()

                def crashing(path, target, step=step, steps=steps):
                    if next(steps) == step:
                        raise Crash
                    return rename(path, target)

                with pytest.MonkeyPatch.context() as patch:
                    patch.setattr(Path, "rename", crashing)
                    try:
                        keeper.replace_pair(files, *pair(signer, 1), [])
                    except Crash:
                        assert loads(pki)
            before = serial(pki)
            files.settle()
            assert (serial(pki), list(pki.glob("*.next"))) == (before, [])


def loads(pki):
    try:
        return bool(serial(pki))
    except ConfigurationError:
        return False


@caught_by("WORLD-13", test_a_node_has_a_complete_pair_after_a_crash_at_each_step)
def test_plant_the_certificate_is_replaced_before_the_key(monkeypatch):
    def commit(files):
        files.next_certificate.rename(files.certificate)
        files.next_key.rename(files.key)

    monkeypatch.setattr(CertificateFiles, "commit", commit)


def test_a_node_refuses_a_trust_that_would_lock_it_out(pki):
    files, other = CertificateFiles(pki, 1), authority.new_authority("home")
    for trust in (Trust(1, (other.der,)), Trust(1, (), {1: authority.usual_beginning() + 9}), Trust(1, (b"abc",))):
        for action in (keeper.check_trust, keeper.store_trust):
            with pytest.raises(ClusterError, match="would lose its only certificate"):
                action(files, trust)
    assert not files.trust.exists()


@caught_by("WORLD-14", test_a_node_refuses_a_trust_that_would_lock_it_out)
def test_plant_a_trust_is_checked_against_the_present_one(monkeypatch):
    real = keeper.contexts_of
    monkeypatch.setattr(keeper, "contexts_of", lambda files, _trust, *pair: real(files, Trust(), *pair))


def test_a_node_keeps_its_pair_if_the_new_one_is_of_no_use(pki):
    files, signer, before = CertificateFiles(pki, 1), authority.read_authority(pki), serial(pki)
    other = authority.new_authority("home")
    for offered, trusts in (
        (pair(other, 1), []),
        (pair(signer, 2), []),
        ((pair(signer, 1)[0], pair(signer, 1)[1]), []),
        ((b"no certificate", pair(signer, 1)[1]), []),
        (pair(signer, 1), [Trust(1, (other.der,))]),
    ):
        with pytest.raises(ClusterError, match="the new certificate is refused"):
            keeper.replace_pair(files, *offered, trusts)
        assert (serial(pki), list(pki.glob("*.next"))) == (before, [])


def test_an_older_configuration_does_not_replace_the_trust(pki):
    files = CertificateFiles(pki, 1)
    keeper.store_trust(files, Trust(5, (), {2: 7}))
    keeper.store_trust(files, Trust(4, (), {3: 7}))
    assert files.read_trust() == Trust(5, (), {2: 7})


def test_the_trust_of_an_overruled_change_does_not_hide_the_next_one(pki):
    files = CertificateFiles(pki, 1)
    keeper.store_trust(files, Trust(5, (), {2: 7}))
    keeper.drop_overruled(files, Trust(5))
    assert files.read_trust() == Trust(5, (), {2: 7})
    keeper.drop_overruled(files, Trust(3))
    keeper.store_trust(files, Trust(4, (), {3: 7}))
    assert files.read_trust() == Trust(4, (), {3: 7})


def test_a_revocation_and_a_rotation_are_final():
    old = CertificatesTable(["AAAA"], {2: 7})
    assert "final" in keeper.undoes(old, CertificatesTable(["AAAA"], {2: 6}))
    assert "empty" in keeper.undoes(old, CertificatesTable([], {2: 7}))
    assert not keeper.undoes(old, CertificatesTable(["BBBB"], {2: 8, 3: 1}))


def test_extending_a_revoked_certificate_leaves_it_revoked(pki, monkeypatch):
    before = authority.usual_beginning() + 9
    write_file(CertificateFiles(pki, 1).trust, Trust(1, (), {1: before}).encoded(), 0o644)
    monkeypatch.setattr(authority, "usual_beginning", lambda: before + 9)
    authority.renew(pki, [1])
    with pytest.raises(ConfigurationError, match="is revoked"):
        load_certificate(pki, 1)


def test_damaged_files_are_reported_and_the_loaded_ones_stay_in_use(pki):
    certificate = load_certificate(pki, 1)
    contexts = certificate.contexts
    certificate.files.trust.write_bytes(os.urandom(40))
    certificate.refresh()
    assert certificate.contexts is contexts
    assert "node-1.trust is damaged" in certificate.problem
    with pytest.raises(ConfigurationError, match="is damaged"):
        load_certificate(pki, 1)
