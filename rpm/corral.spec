# rpm/build.py defines upstream, built, glibc, tree and checkout. docs/install/packages.md describes the package.
%global home /usr/lib/corral
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w3.zstdio

Name: corral
Version: %{upstream}
Release: %{built}
Summary: Cluster services: membership, fencing, locks, shared-disk filesystem
License: Apache-2.0
# The tree has libraries for no other program, and works without those of libvirt.
AutoReqProv: no
Requires: glibc >= %{glibc}
Requires: libgcc
Requires: libstdc++
Requires: util-linux
Recommends: fuse3
Recommends: python3
Suggests: fence-agents-all
Suggests: libvirt-daemon-kvm

%description
corral makes a few machines that share a disk work as one system. It decides
which nodes are members, cuts failed nodes off from the shared data, grants
locks, orders messages, and has a filesystem that every member mounts from the
same block device.

Each node runs one daemon, corrald, which this package does not start before
there is a configuration.

%install
mkdir -p %{buildroot}%{home}
tar -C %{buildroot}%{home} --no-same-owner -xzf '%{tree}'
%{buildroot}%{home}/bin/python3 -IB %{checkout}/debian/furnish.py %{buildroot} --rpm
# A virtual environment of 0.5.0 names its modules, and the hook of libvirt, through this link.
ln -s lib %{buildroot}%{home}/lib64
find %{buildroot}/usr/share/man -type f -exec gzip -9n {} +
install -D -m 644 %{checkout}/debian/corral.tmpfiles %{buildroot}/usr/lib/tmpfiles.d/corral.conf
install -D -m 644 %{checkout}/LICENSE %{buildroot}/usr/share/licenses/corral/LICENSE
mkdir -p %{buildroot}/usr/bin
ln -s ../lib/corral/bin/corral %{buildroot}/usr/bin/corral
ln -s ../lib/corral/bin/corrald %{buildroot}/usr/sbin/corrald

%pre
# The running processes of a version in a virtual environment still import modules from there.
if [ -e %{home}/pyvenv.cfg ]; then
    rm -rf %{home}/kept
    mkdir %{home}/kept
    find %{home}/lib -maxdepth 1 -name 'python3.1[1-4]' -exec cp -alt %{home}/kept {} +
fi

%post
systemd-sysusers corral.conf || :
systemd-tmpfiles --create corral.conf || :
[ "$1" != 1 ] || systemctl --quiet enable corral-scrub.timer || :
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    [ "$1" != 1 ] || systemctl start corral-scrub.timer || :
    # The operator chooses the moment, because programs of the lock service lose their locks at a restart.
    if systemctl --quiet is-active corrald; then
        echo "This node uses the earlier version until you run: systemctl reload corrald"
    fi
    # The guests would lose their protection if this version cannot start.
    if systemctl --quiet is-active 'corral-guests@*'; then
        echo "When the node runs this version, also run: systemctl try-restart 'corral-guests@*'"
    fi
fi

%posttrans
# A return to a virtual environment brings this file back unknown to rpm. Python would not find its library.
rm -f %{home}/pyvenv.cfg
# A later upgrade removes the kept libraries, when no process has loaded one.
if [ -d %{home}/kept ]; then
    cp -aln %{home}/kept/. %{home}/lib || :
    rm -r %{home}/kept
elif ! grep -qsE ' %{home}/lib/python3\.1[1-4]/' /proc/[0-9]*/maps; then
    find %{home}/lib/python3.1[1-4] \( -type f -o -type d -empty \) -delete
fi
# The services cannot start earlier, because rpm removes the files of the former package only just before this script.
[ ! -d /run/systemd/system ] || systemctl try-restart corral-metrics corral-web corral-notify || :

%preun
if [ "$1" = 0 ]; then
    units="corral-scrub.timer corral-metrics corral-web corral-notify corral-datastores corrald"
    [ ! -d /run/systemd/system ] || systemctl stop 'corral-guests@*' $units || :
    rm -f /etc/libvirt/hooks/qemu.d/corral
    rm -rf %{home}.former %{home}.earlier %{home}.upgrade
    systemctl --quiet disable $units || :
    # The mount points of the datastores are immutable.
    sed -nE 's/^(#corral-stopped: )?[^# ]\S*\s+(\S+)\s.*x-corral\.datastore=.*/\2/p' /etc/fstab |
        xargs -r chattr -i || :
fi

%postun
[ "$1" != 0 ] || rm -rf %{home}

%files
%{home}
%config(noreplace) /etc/needrestart/conf.d/corral.conf
/usr/bin/corral
/usr/sbin/*
/usr/lib/ocf/resource.d/corral
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/corral.conf
/usr/lib/tmpfiles.d/corral.conf
/usr/share/bash-completion/completions/corral
/usr/share/fish/vendor_completions.d/corral.fish
/usr/share/zsh/site-functions/_corral
/usr/share/doc/corral
/usr/share/man/man*/*
%license /usr/share/licenses/corral
