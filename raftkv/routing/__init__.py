"""The routing decisions that the Python client, the proxy and the transaction coordinator share, without I/O.

slots     which shard gets a request, and what a redirect says
members   which member of that shard is tried first
delivery  whether a request whose attempt has failed is resent, started anew or given up
retries   when the next attempt starts, and when there is none

Each of the three has its own transport, and translates its errors into these terms. The client's wheel includes this
package.
"""
