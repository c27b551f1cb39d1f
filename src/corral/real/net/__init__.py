"""The networks of the real World: TLS connections, datagrams and Unix sockets."""
