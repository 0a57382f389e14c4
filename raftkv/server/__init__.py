"""The server: client connections, command dispatch, write forwarding, HTTP, and the composition root."""
