# Calls one method of the plugin, as Proxmox's daemons do with taint checks, and prints its result as JSON.
#     perl -T call.pl PLUGIN CORRAL API METHOD ARGUMENTS_AS_JSON
use strict;
use warnings;

use JSON::PP;

my ($plugin, $corral, $api, $method, $arguments) = map { /(.*)/s } @ARGV;
%ENV = (PATH => '/usr/sbin:/usr/bin', map { $_ => ($ENV{$_} =~ /(.*)/s)[0] } grep { /^(CORRAL|PYTHON)/ } keys %ENV);
$SIG{__WARN__} = sub { die @_ };
sub PVE::Storage::APIVER { return $api }
require $plugin;
{
    no warnings 'once';
    $PVE::Storage::Custom::CorralPlugin::CORRAL = $corral;
}
my $json = JSON::PP->new->allow_nonref;
print $json->encode(scalar PVE::Storage::Custom::CorralPlugin->$method($json->decode($arguments)->@*));
