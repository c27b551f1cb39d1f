# Calls one method of the plugin, or one function of PVE/Storage.pm, as Proxmox's daemons do with taint checks. It prints
# the result as JSON.
#     perl -T call.pl PLUGIN SETTINGS_AS_JSON API NAME ARGUMENTS_AS_JSON
use strict;
use warnings;

use JSON::PP;
use PVE::Storage;

my ($plugin, $settings, $api, $name, $arguments) = map { /(.*)/s } @ARGV;
%ENV = (PATH => '/usr/sbin:/usr/bin', map { $_ => ($ENV{$_} =~ /(.*)/s)[0] } grep { /^(CORRAL|PYTHON)/ } keys %ENV);
$SIG{__WARN__} = sub { $_[0] =~ / line \d+/ ? die @_ : print STDERR @_ };  # Only Perl's own warnings name a line.
$PVE::Storage::API = $api;
require $plugin;
my $json = JSON::PP->new->allow_nonref;
$settings = $json->decode($settings);
$0 = delete $settings->{title} // $0;
${ $PVE::Storage::Custom::CorralPlugin::{$_} } = $settings->{$_} for keys %$settings;
my @arguments = $json->decode($arguments)->@*;
my $function = PVE::Storage->can($name);
print $json->encode(scalar($function ? $function->(@arguments) : PVE::Storage::Custom::CorralPlugin->$name(@arguments)));
