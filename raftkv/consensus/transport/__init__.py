"""Connections between members: the handshake, message framing and send queues."""
