"""A module that is installed, but fails to load on this machine."""

raise OSError("libtaxes.so: cannot open shared object file")
