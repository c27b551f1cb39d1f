# The storage type `corral` of Proxmox VE: a shared directory whose raw images have snapshots and linked clones.
#
# Each of these is a clone of corral, and so an ordinary file that depends on no other. The snapshots of IMAGE are in
# the directory IMAGE.snapshots beside it. Everything else, and every other format, is as in the type `dir`.
package PVE::Storage::Custom::CorralPlugin;

use strict;
use warnings;

use File::Basename qw(dirname);
use File::Path qw(make_path remove_tree);
use IO::Handle;
use JSON::PP qw(decode_json);
use List::Util qw(first min);
use PVE::Tools qw(run_command);

use base qw(PVE::Storage::DirPlugin);

our $CORRAL = (first { -x } '/usr/bin/corral', '/usr/local/bin/corral') // 'corral';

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

my sub is_raw {
    my ($class, $volname) = @_;
    my ($type, $format) = ($class->parse_volname($volname))[0, 6];
    return $type eq 'images' && $format eq 'raw';
}

# Runs corral without a shell, and returns its exit status, its output and its errors.
my sub corral {
    my ($output, $errors) = ('', '');
    my %readers = (outfunc => sub { $output .= shift }, errfunc => sub { $errors .= shift() . "\n" });
    my $status = run_command([$CORRAL, @_], %readers, noerr => 1);
    return ($status, $output, $errors || "$CORRAL has failed\n");
}

# The target has its former content, or none, until the whole clone is on the disk.
my sub clone_file {
    my ($source, $target, $mode) = @_;
    my $new = "$target.new";
    unlink $new;
    my ($status, undef, $errors) = corral('gfs', 'clone', '--', $source, $new);
    die $errors if $status;
    my $directory;
    chmod($mode, $new) && rename($new, $target) && open($directory, '<', dirname($target)) && $directory->sync
        or die "$target cannot be replaced: $!\n";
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
    make_path(dirname($snapshot));
    return if eval { clone_file($image, $snapshot, 0640) };
    rmdir dirname($snapshot);
    die $@;
}

# Proxmox asks this before it stops the guest, so the image may still be open here.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap, $blockers) = @_;
    return $class->SUPER::volume_rollback_is_possible($scfg, $storeid, $volname, $snap, $blockers)
        if !is_raw($class, $volname);
    return -e $class->filesystem_path($scfg, $volname, $snap) || die "$volname has no snapshot '$snap'\n";
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    return $class->SUPER::volume_snapshot_rollback($scfg, $storeid, $volname, $snap) if !is_raw($class, $volname);
    my ($image, $snapshot) = map { scalar $class->filesystem_path($scfg, $volname, $_) } undef, $snap;
    # A guest that still ran would go on with a deleted file.
    my (undef, $output, $errors) = corral('gfs', 'openers', '--json', '--', $image);
    my $found = eval { decode_json($output) } // {};
    die $errors if !$found->{openers};
    die "$volname is in use by $_->{program} on $_->{node_name}; stop that first\n" for $found->{openers}->@*;
    die "it is not known whether $volname is in use: $_\n" for $found->{not_known}->@*;
    clone_file($snapshot, $image, 0640);
    return;
}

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
    make_path(dirname($target));
    clone_file(scalar $class->filesystem_path($scfg, $volname, $snap || undef), $target, 0640);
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
