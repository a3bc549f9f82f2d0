"""All of the server's I/O: sockets, files, clocks and threads. It drives the I/O-free node."""
