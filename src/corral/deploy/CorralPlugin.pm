# The storage type `corral` of Proxmox VE: a shared directory whose raw images have snapshots and linked clones.
#
# Each of these is a clone of corral, and so an ordinary file that depends on no other. The snapshots of IMAGE are in
# the directory IMAGE.snapshots beside it. Everything else, and every other format, is as in the type `dir`.
package PVE::Storage::Custom::CorralPlugin;

use strict;
use warnings;

use Fcntl qw(O_CREAT O_EXCL O_WRONLY);
use File::Basename qw(dirname);
use File::Path qw(make_path remove_tree);
use IO::Handle;
use IO::Select;
use JSON::PP qw(decode_json encode_json);
use List::Util qw(first min);
use POSIX qw(WNOHANG);
use PVE::Tools qw(run_command);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

use base qw(PVE::Storage::DirPlugin);

our $CORRAL = (first { -x } '/usr/bin/corral', '/usr/local/bin/corral') // 'corral';
our $PID_FILES = '/run/qemu-server';
our $ANSWER_S = 5;  # A mount that has not answered in this time is offline.

my $OPENERS_S = 30;
my $COPY_FILE_RANGE = { x86_64 => 326, aarch64 => 285, riscv64 => 285 }->{ (POSIX::uname())[4] };
my $MARK = 0x6a07;  # corral/fuse/ioctl/cloning.py explains this ioctl.

# Proxmox refuses a plugin with a newer number than its own, and warns of an older one.
sub api { return min(PVE::Storage::APIVER(), 15) }
sub type { return 'corral' }
sub properties { return {} }

sub options {
    my %options = $_[0]->SUPER::options()->%*;
    delete $options{'snapshot-as-volume-chain'};
    return \%options;
}

sub check_config {
    my ($class, $storeid, $config, $create, @rest) = @_;
    $config = { shared => 1, is_mountpoint => 'yes', %$config } if $create;
    return $class->SUPER::check_config($storeid, $config, $create, @rest);
}

# The web interface preselects qcow2 wherever storage_info lists it. All other callers get all formats, because these
# also decide which images are listed, restored and migrated. Proxmox 8 asks plugindata, and 9 asks get_formats.
my sub is_an_offer { return ((caller 2)[3] // '') eq 'PVE::Storage::storage_info' }

sub plugindata {
    return { $_[0]->SUPER::plugindata()->%*, is_an_offer() ? (format => [{ raw => 1 }, 'raw']) : () };
}

sub get_formats {
    my ($class, $scfg, @rest) = @_;
    my $formats = $class->SUPER::get_formats($scfg, @rest);
    return is_an_offer() && $formats->{default} eq 'raw' ? { default => 'raw', valid => { raw => 1 } } : $formats;
}

# --- the questions of pvestatd, which must never wait for the mount ---------------------------------------------------

my %children;  # These are the processes of `in_time` that may not have ended, by the path of their storage.

# Returns the results of a function that a child process runs, or dies after $ANSWER_S. Proxmox's run_fork_with_timeout
# waits for the end of its child, but no signal ends a lookup that waits behind another one.
my sub in_time {
    my ($path, $function) = @_;
    my $silent = "$path does not answer; `corral health` shows for what the mount waits\n";
    die $silent if $children{$path} && !waitpid($children{$path}, WNOHANG);
    pipe(my $reader, my $writer) or die "a pipe cannot be made: $!\n";
    my $child = $children{$path} = fork() // die "a process cannot be started: $!\n";
    if (!$child) {
        my $answer = eval {
            setpgrp;
            # A child that waits must not keep the locks and connections of its parent.
            open(my $null, '+<', '/dev/null') or die "/dev/null: $!\n";
            POSIX::dup2(fileno($null), $_) for grep { $_ != fileno($writer) } map { /(\d+)\z/ } glob '/proc/self/fd/*';
            encode_json({ results => [$function->()] });
        };
        syswrite($writer, ($answer // encode_json({ error => "$@" })) . "\n");
        POSIX::_exit(0);
    }
    close $writer;
    my ($text, $end) = ('', clock_gettime(CLOCK_MONOTONIC) + $ANSWER_S);
    while ($text !~ /\n/ && (my $left = $end - clock_gettime(CLOCK_MONOTONIC)) > 0) {
        last if IO::Select->new($reader)->can_read($left) && !sysread($reader, $text, 4096, length $text);
    }
    my ($line) = $text =~ /(.*)\n/ or kill('KILL', -$child, $child), die $silent;
    waitpid(delete $children{$path}, 0);
    my $answer = decode_json($line);
    return ($answer->{results} // die $answer->{error})->@*;
}

# The mount answers `stat` of its root also while it waits, and the kernel caches that. A lookup needs the cluster.
sub check_connection {
    my ($class, $storeid, $scfg) = @_;
    my $path = $scfg->{path};
    in_time($path, sub { -e $class->get_subdir($scfg, 'images') || $!{ENOENT} || die "$path: $!\n" });
    return 1;
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;
    in_time($scfg->{path}, sub { $class->SUPER::activate_storage($storeid, $scfg, $cache); return });
    return;
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    return in_time($scfg->{path}, sub { $class->SUPER::status($storeid, $scfg, $cache) });
}

# --- clones -----------------------------------------------------------------------------------------------------------

my sub is_raw {
    my ($class, $volname) = @_;
    my ($type, $format) = ($class->parse_volname($volname))[0, 6];
    return $type eq 'images' && $format eq 'raw';
}

# Returns whether the mount has cloned the file in one request. A guest waits meanwhile, so this starts no program.
my sub clone_by_request {
    my ($source, $new) = @_;
    my ($reader, $writer);
    open($reader, '<', $source) && sysopen($writer, $new, O_WRONLY | O_CREAT | O_EXCL, 0600) or die "$!\n";
    return 0 if !$COPY_FILE_RANGE || !ioctl($writer, $MARK, 0);
    syscall($COPY_FILE_RANGE, fileno($reader), 0, fileno($writer), 0, 1, 0) >= 0 || $!{EPROTO} or die "$!\n";
    return 0 if (ioctl($writer, $MARK, 0) // 0) != 1;
    return $writer->sync && close($writer) || die "$!\n";
}

# The command also clones on a mount without Capability.WHOLE_CLONES, or names the reason why it cannot.
my sub clone_by_command {
    my ($source, $new) = @_;
    my $errors = '';
    my %readers = (outfunc => sub { }, errfunc => sub { $errors .= shift() . "\n" });
    unlink $new;
    eval { run_command([$CORRAL, qw(gfs clone --), $source, $new], %readers); 1 }
        or die $errors =~ s/\A.* cannot be cloned to \Q$new\E: //r || $@;
    return chmod(0600, $new) || die "$!\n";
}

# Makes the durable clone "$name.new", and returns that path. An error leaves no such file. Proxmox opens images
# as root, so the clones and their directories are closed to all others, whatever the source allows (ACCESS-8).
my sub clone_beside {
    my ($source, $name) = @_;
    unlink(my $new = "$name.new");
    return $new if eval { clone_by_request($source, $new) || clone_by_command($source, $new) };
    my $error = $@;
    unlink $new;
    die "$source cannot be cloned: $error";
}

my sub replace {
    my ($new, $target) = @_;
    my $directory;
    rename($new, $target) && open($directory, '<', dirname($target)) && $directory->sync
        or die "$target cannot be replaced: $!\n";
}

# The target does not exist until the whole clone is on the disk.
my sub clone_file {
    my ($source, $target) = @_;
    return replace(clone_beside($source, $target), $target);
}

sub filesystem_path {
    my ($class, $scfg, $volname, $snap) = @_;
    return $class->SUPER::filesystem_path($scfg, $volname, $snap) if !defined($snap) || !is_raw($class, $volname);
    my ($name) = $snap =~ /\A([\w-][\w.-]*)\z/a or die "a snapshot has a name of letters, digits, -, _ and .\n";
    my ($image, @rest) = $class->SUPER::filesystem_path($scfg, $volname);
    return wantarray ? ("$image.snapshots/$name.raw", @rest) : "$image.snapshots/$name.raw";
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snap, $running, $opts) = @_;
    if (is_raw($class, $volname)) {
        my $is_base = ($class->parse_volname($volname))[5];
        return 1 if ($feature eq 'snapshot' && !$is_base) || ($feature eq 'copy' && $snap);
        my $formats = $opts->{valid_target_formats} // ['raw'];
        return 1 if $feature eq 'clone' && ($is_base || $snap) && grep { $_ eq 'raw' } @$formats;
    }
    return $class->SUPER::volume_has_feature($scfg, $feature, $storeid, $volname, $snap, $running, $opts);
}

# A container writes through the cache of its host, which must be written out first.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    return $class->SUPER::volume_snapshot($scfg, $storeid, $volname, $snap) if !is_raw($class, $volname);
    my ($image, $snapshot) = map { scalar $class->filesystem_path($scfg, $volname, $_) } undef, $snap;
    die "the snapshot '$snap' of $volname exists\n" if -e $snapshot;
    make_path(dirname($snapshot), { mode => 0700 });
    return if eval { clone_file($image, $snapshot) };
    rmdir dirname($snapshot);
    die $@;
}

# --- rollbacks --------------------------------------------------------------------------------------------------------

my sub lines_of {
    open(my $file, '<', $_[0]) or return;
    return readline $file;
}

# Returns the programs on all hosts that have an image open. The guest is left out, because Proxmox stops it: its QEMU,
# its TPM and its storage daemon, or the loop device of its container. A missing answer is only a warning.
my sub other_openers {
    my ($image, $owner) = @_;
    # A guest may use a disk of another one, which Proxmox does not stop. Only the title of the task names the guest.
    my $vmid = $0 =~ /:(?:qm|vz)rollback:(\d+):/ ? $1 : $owner;
    my ($output, $errors) = ('', '');
    my %readers = (outfunc => sub { $output .= shift }, errfunc => sub { $errors .= shift() . ' ' });
    my $found = eval {
        run_command([$CORRAL, qw(gfs openers --json --), $image], %readers, noerr => 1, timeout => $OPENERS_S);
        decode_json($output);
    };
    $found = { openers => [], not_known => [$errors || "$CORRAL has not answered"] } if !$found || !$found->{openers};
    warn "it is not known whether $image is in use, and the rollback goes on: $_\n" for $found->{not_known}->@*;
    my @pid_files = map { "$PID_FILES/$_.pid" } $vmid, "$vmid.swtpm", "qsd-$vmid";
    my %is_guest = map { /([1-9]\d*)/ ? ($1 => 1) : () } map { lines_of($_) } @pid_files;
    my $loops = grep({ m{ \@/var/lib/lxc/$vmid/command$} } lines_of('/proc/net/unix')) ? 1 : 0;
    return grep {
        !($_->{is_local} && ($is_guest{ $_->{pid} } || ($_->{program} =~ m{\A/dev/loop} && $loops-- > 0)))
    } $found->{openers}->@*;
}

my %prepared;  # These are the clones that will replace images, by the path of their snapshot.

# Proxmox asks this for all disks, stops and locks the guest, and then asks again before it rolls each disk back. An
# error is harmless only in the first round. So that round also makes the clones, and the second one only renames them.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap, $blockers) = @_;
    return $class->SUPER::volume_rollback_is_possible($scfg, $storeid, $volname, $snap, $blockers)
        if !is_raw($class, $volname);
    my ($image, $vmid) = $class->filesystem_path($scfg, $volname);
    my $snapshot = $class->filesystem_path($scfg, $volname, $snap);
    return 1 if $prepared{$snapshot} || eval {
        die "$volname has no snapshot '$snap'\n" if !-e $snapshot;
        for my $opener (-e $image ? other_openers($image, $vmid) : ()) {
            my $pid = $opener->{pid} ? " (pid $opener->{pid})" : '';
            die "$volname is in use by $opener->{program}$pid on $opener->{node_name}; stop that first\n";
        }
        $prepared{$snapshot} = clone_beside($snapshot, $snapshot);
    };
    my $error = $@;
    unlink values %prepared;
    %prepared = ();
    die $error;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    return $class->SUPER::volume_snapshot_rollback($scfg, $storeid, $volname, $snap) if !is_raw($class, $volname);
    my ($image, $snapshot) = map { scalar $class->filesystem_path($scfg, $volname, $_) } undef, $snap;
    replace(delete $prepared{$snapshot} // clone_beside($snapshot, $snapshot), $image);
    return;
}

# --- the other operations on images -----------------------------------------------------------------------------------

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap, $running) = @_;
    return $class->SUPER::volume_snapshot_delete($scfg, $storeid, $volname, $snap, $running)
        if !is_raw($class, $volname);
    my $snapshot = $class->filesystem_path($scfg, $volname, $snap);
    unlink($_) || $!{ENOENT} || die "$_ cannot be removed: $!\n" for $snapshot, "$snapshot.new";
    rmdir dirname($snapshot);
    return;
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snap) = @_;
    return $class->SUPER::clone_image($scfg, $storeid, $volname, $vmid, $snap) if !is_raw($class, $volname);
    my $clone = "$vmid/" . $class->find_free_diskname($storeid, $scfg, $vmid, 'raw', 1);
    my $target = $class->filesystem_path($scfg, $clone);
    make_path(dirname($target), { mode => 0700 });
    clone_file(scalar $class->filesystem_path($scfg, $volname, $snap || undef), $target);
    return $clone;
}

sub free_image {
    my ($class, $storeid, $scfg, $volname, @rest) = @_;
    my $image = $class->filesystem_path($scfg, $volname);
    remove_tree("$image.snapshots", "$image.new") if is_raw($class, $volname);
    return $class->SUPER::free_image($storeid, $scfg, $volname, @rest);
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, @rest) = @_;
    my $volid = $class->SUPER::rename_volume($scfg, $storeid, $volname, @rest);
    my ($old, $new) = map { $class->filesystem_path($scfg, $_) . '.snapshots' } $volname, $volid =~ s/^[^:]*://r;
    rename($old, $new) || $!{ENOENT} || die "$old cannot be renamed: $!\n";
    return $volid;
}

1;
