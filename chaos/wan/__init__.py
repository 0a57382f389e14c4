"""A wide-area network on one machine: a network namespace per member, joined by links with delay and limited bandwidth.

A proxy ends each TCP connection next to the node, which hides the congestion window, the kernel's buffers and packet
loss. Here the members' own TCP stacks see the link. It needs root and ``/dev/net/tun``, but not netem.
"""
