"""Shows a virtual machine that migrates and survives the failure of two nodes (`corral demo --vm`)."""
